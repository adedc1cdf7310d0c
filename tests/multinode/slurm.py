"""A SLURM of one machine, for tests: its own daemons, on the loopback interface, in a folder."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.helpers.forked import free_port
from tests.multinode.hosts import environment

PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch", "srun", "scontrol")
PATIENCE = 900.0  # seconds for what a job does, on a busy machine
CONFIGURATION = """
ClusterName=rlzoo
SlurmctldHost=localhost(127.0.0.1)
SlurmctldPort={controller}
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge.socket
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd.log
# As cgroups do, this leaves a signal to the tasks alone, without the processes of torchrun.
ProctrackType=proctrack/pgid
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=localhost NodeAddr=127.0.0.1 Port={node} CPUs=64
PartitionName=low Nodes=ALL Default=YES PriorityTier=1 GraceTime=600
PartitionName=high Nodes=ALL PriorityTier=2 PreemptMode=OFF
"""


class Cluster:
    """Submits jobs and waits for what becomes of them.

    Args:
        folder: of the daemons.
        cwd: of the jobs.
    """

    def __init__(self, folder: Path, cwd: Path) -> None:
        self.cwd = cwd
        bin_dir = Path(sys.executable).parent  # `python` and `torchrun`
        self.variables = environment(
            SLURM_CONF=str(folder / "slurm.conf"),
            PATH=f"{bin_dir}:{os.environ['PATH']}",
            GLOO_SOCKET_IFNAME="lo",
        )

    def run(self, *command: str) -> str:
        done = subprocess.run(
            command, cwd=self.cwd, env=self.variables, capture_output=True, text=True, timeout=60
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def submit(self, script: str, *options: str) -> str:
        """The number of a job; its output goes to `JOB.txt`."""
        file = self.cwd / "job.sh"
        file.write_text(script)
        job = self.run("sbatch", "--parsable", "--output=%A.txt", *options, str(file))
        return job.strip()

    def output(self, job: str) -> str:
        file = self.cwd / f"{job}.txt"
        return file.read_text() if file.exists() else ""

    def fields(self, job: str) -> dict[str, str]:
        return dict(re.findall(r"(\S+?)=(\S+)", self.run("scontrol", "show", "job", job)))

    def wait(self, job: str, happened: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not happened():
            state = self.fields(job)["JobState"]
            assert state not in ("FAILED", "TIMEOUT", "CANCELLED"), self.output(job)
            assert time.monotonic() < deadline, f"{state}\n{self.output(job)}"
            time.sleep(0.2)

    def freeze(self, job: str) -> None:
        """Stops a job's ranks until the next SIGCONT, which SLURM sends before its signals."""
        for process in psutil.process_iter(["cmdline"]):
            if "rlzoo.run" in (process.info["cmdline"] or []) and job == job_of(process):
                process.suspend()


def job_of(process: psutil.Process) -> str | None:
    try:
        return process.environ().get("SLURM_JOB_ID")
    except psutil.Error:
        return None


@contextmanager
def cluster(cwd: Path) -> Iterator[Cluster]:
    """Starts the daemons, which listen on 127.0.0.1 alone, and ends them and all their jobs."""
    folder = Path(tempfile.mkdtemp(prefix="slurm-"))  # short: paths of sockets have 107 bytes
    ports = {"controller": free_port(), "node": free_port()}
    (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder, **ports))
    (folder / "state").mkdir()
    key = folder / "munge.key"
    key.write_bytes(os.urandom(1024))
    key.chmod(0o400)
    munge = [f"--{name}-file={folder / name}" for name in ("pid", "log", "seed")]
    commands = [
        ["munged", "--foreground", "--force", f"--key-file={key}", *munge]
        + [f"--socket={folder / 'munge.socket'}"],
        ["slurmctld", "-D", "-f", str(folder / "slurm.conf")],
        ["slurmd", "-D", "-f", str(folder / "slurm.conf"), "-N", "localhost"],
    ]
    made, daemons = Cluster(folder, cwd), []
    try:
        for command in commands:
            with (folder / f"{command[0]}.txt").open("w") as output:
                daemons.append(
                    subprocess.Popen(command, env=made.variables, stdout=output, stderr=output)
                )
            time.sleep(1)
        made.run("srun", "true")  # waits until there is a machine
        yield made
    finally:
        subprocess.run(["scancel", "--me"], env=made.variables, timeout=60, check=False)
        for process in psutil.process_iter():
            if started_in(process, folder):
                process.kill()
        time.sleep(2)  # for the daemon of each job to see that they have ended
        for daemon in reversed(daemons):
            daemon.terminate()
            daemon.wait(60)
        shutil.rmtree(folder)


def started_in(process: psutil.Process, folder: Path) -> bool:
    """Whether a process belongs to a job of this cluster."""
    try:
        variables = process.environ()
    except psutil.Error:
        return False
    ours = variables.get("SLURM_CONF") == str(folder / "slurm.conf")
    return ours and "SLURM_JOB_ID" in variables
