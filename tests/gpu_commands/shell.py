"""A shell on a machine with GPUs and the hub's cache, in which printed commands run."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.gpu_commands.hub import write_hub
from tests.gpu_commands.shrinking import LOOPBACK, NODES
from tests.helpers.doc_pages import ROOT
from tests.helpers.forked import free_port
from tests.simulated_gpu.commands import assert_ended_cleanly
from tests.simulated_gpu.patches import STARTUP, VARIABLES, gpu_names

SECONDS = 900
SECOND_TERMINAL = re.compile(r"# In a second terminal.*\n")
SERVER_IS_READY = "Application startup complete"
# At the end, torchrun on one node may find that the node with the rendezvous has left already.
LOST_RENDEZVOUS = re.compile(r"(frame #.*\n|<omitting.*\n)+\n.*The node .* has failed to")
SLURM_JOB = {
    "SLURM_JOB_ID": "1",
    "SLURM_JOB_NAME": "job",
    "SLURM_NNODES": str(NODES),
    "SLURM_NODELIST": ",".join([LOOPBACK] * NODES),
    "SLURM_CPUS_PER_TASK": "1",
}


@contextlib.contextmanager
def started(command: list[str], log: Path, **options) -> Iterator[subprocess.Popen]:
    """A process that ends with the context, as do its children."""
    with log.open("a") as file:
        process = subprocess.Popen(
            command, stdout=file, stderr=file, start_new_session=True, **options
        )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def wait_until(is_done: Callable[[], bool], processes: list[subprocess.Popen], log: Path) -> None:
    """Fails with the log as soon as one of the processes fails."""
    deadline = time.monotonic() + SECONDS
    while not is_done():
        assert not any(process.poll() for process in processes), log.read_text()
        assert time.monotonic() < deadline, log.read_text()
        time.sleep(0.1)


@contextlib.contextmanager
def gpu_machine(home: Path) -> Iterator[dict[str, str]]:
    """Writes the hub's cache, starts server.py, and yields the environment of a shell."""
    write_hub(home)
    programs = [Path(__file__).with_name("bin"), Path(sys.executable).parent, os.environ["PATH"]]
    variables = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
    with tempfile.TemporaryDirectory() as short_path:  # a socket's path has at most 107 bytes
        address = Path(short_path, "socket")
        variables |= VARIABLES | {
            "COMMAND_SOCKET": str(address),
            "CUDA_VISIBLE_DEVICES": gpu_names(4),
            "HF_HOME": str(home),
            "HF_HUB_OFFLINE": "1",
            "PATH": os.pathsep.join(map(str, programs)),
            "PYTHONPATH": os.pathsep.join(map(str, [STARTUP, ROOT])),
            "SIMULATED_GPU_FILL": "0",
            "SIMULATED_GPU_PARTS": "1",
            "SIMULATED_GPU_QUICK": "1",
        }
        log = home / "server.log"
        command = [sys.executable, "-m", "tests.gpu_commands.server"]
        with started(command, log, env=variables) as server:
            wait_until(address.exists, [server], log)
            yield variables


def on_each_node(script: str) -> list[str]:
    """Outside a SLURM job, a reader starts torchrun on each node."""
    if not re.search("^torchrun ", script, re.MULTILINE):
        return [script]
    return [script.replace("--node-rank 0", f"--node-rank {rank}") for rank in range(NODES)]


def run_script(script: str, folder: Path, variables: dict[str, str]) -> str:
    """Runs printed commands with bash, and returns their output. They must succeed."""
    port = str(free_port())
    variables = variables | {"COMMAND_PORT": port}
    if "#SBATCH" in script:
        variables |= SLURM_JOB | {"MASTER_PORT": str(free_port())}
    log = folder / "terminal.log"
    *servers, script = SECOND_TERMINAL.split(script)
    with contextlib.ExitStack() as terminals:

        def start(commands: str) -> subprocess.Popen:
            bash = started(["bash", "-ec", commands], log, cwd=folder, env=variables)
            return terminals.enter_context(bash)

        for server in servers:
            wait_until(lambda: SERVER_IS_READY in log.read_text(), [start(server)], log)
        nodes = [start(commands) for commands in on_each_node(script)]
        wait_until(lambda: all(node.poll() == 0 for node in nodes), nodes, log)
        output = log.read_text()
    assert_ended_cleanly(LOST_RENDEZVOUS.sub("", output))
    return output
