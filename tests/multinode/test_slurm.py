"""Processes with the variables that srun gives its tasks, and a stand-in for scontrol.

There is no SLURM here: what is tested is what rlzoo and Lightning make of its environment and of
its signal, which slurmstepd sends to every process of a step.
"""

import os
import signal
import socket
import time
from pathlib import Path

import pytest
from lightning import Callback

from rlzoo_bench.helpers._equal import equal_but_time
from tests.helpers import forked
from tests.multinode.conftest import TOY
from tests.multinode.hosts import PATIENCE, Program, environment, finish, start_rank, stop

pytestmark = pytest.mark.slow

ON_CPUS = ("trainer.accelerator=cpu", "trainer.precision=32-true", "trainer.deterministic=true")


def free_job() -> str:
    """A job's number whose port, by Lightning's rule, is free."""
    for last in range(1000, 10_000):
        with socket.socket() as found:
            if found.connect_ex(("127.0.0.1", 15_000 + last)):
                return f"12{last}"
    raise AssertionError("all ports are in use")


def task_variables(job: str, task: int) -> dict[str, str]:
    """Returns the variables that `srun --nodes=2 --ntasks-per-node=1` gives one of its tasks."""
    return {
        "GLOO_SOCKET_IFNAME": "lo",
        "SLURM_JOB_ID": job,
        "SLURM_JOB_NAME": "rlzoo",
        "SLURM_STEP_ID": "0",
        "SLURM_NTASKS": "2",
        "SLURM_NTASKS_PER_NODE": "1",
        "SLURM_NNODES": "2",
        "SLURM_NODELIST": "127.0.0.1,127.0.0.2",
        "SLURM_JOB_NODELIST": "127.0.0.1,127.0.0.2",
        "SLURM_LOCALID": "0",
        "SLURM_PROCID": str(task),
        "SLURM_NODEID": str(task),
    }


def srun(job: str, cwd: Path, bin_dir: Path, *overrides: str) -> list[Program]:
    """Starts a run on two nodes with one task each."""
    return [
        start_rank(
            ("trainer=slurm", *ON_CPUS, *overrides),
            cwd / f"terminal{task}.txt",
            PATH=f"{bin_dir}:{os.environ['PATH']}",
            **task_variables(job, task),
        )
        for task in range(2)
    ]


@pytest.fixture
def bin_dir(tmp_path: Path) -> Path:
    """Holds a scontrol that writes down what it is asked."""
    folder = tmp_path / "bin"
    folder.mkdir()
    saved = f"{tmp_path}/outputs/*/checkpoints/last.ckpt"  # SLURM kills the job now
    (folder / "scontrol").write_text(
        f'#!/bin/sh\necho "$@" >> {tmp_path}/scontrol.txt\nls {saved} >> {tmp_path}/saved.txt\n'
    )
    (folder / "scontrol").chmod(0o755)
    return folder


class WaitsForFile(Callback):
    """Keeps the run in its first rollout step until the test has sent its signal."""

    def __init__(self, file: str) -> None:
        self.file = Path(file)

    def on_train_batch_end(self, trainer, *_) -> None:
        self.file.with_suffix(f".rank{trainer.global_rank}").touch()
        while not self.file.exists():
            time.sleep(0.05)


def wait_until_it_trains(program: Program, file: Path) -> None:
    deadline = time.monotonic() + PATIENCE
    while not file.exists():
        assert program.process.poll() is None and time.monotonic() < deadline, program.said()
        time.sleep(0.05)


def test_job_at_its_time_limit_saves_and_is_requeued(two_local_ranks, bin_dir, tmp_path):
    job = free_job()
    signalled = tmp_path / "signalled"
    overrides = (
        *(*TOY, "strategy=ddp", "ckpt_path=auto", "callbacks.checkpoint.asynchronous=true"),
        f"+callbacks.waits._target_={__name__}.WaitsForFile",
        f"+callbacks.waits.file={signalled}",
    )
    tasks = srun(job, tmp_path, bin_dir, *overrides)
    try:
        for rank, task in enumerate(tasks):
            wait_until_it_trains(task, signalled.with_suffix(f".rank{rank}"))
    except BaseException:
        stop(tasks)
        raise
    for task in tasks:
        os.killpg(task.process.pid, signal.SIGUSR1)
    signalled.touch()
    outputs = finish(tasks, expected=143)
    assert "SIGUSR1: saved." in outputs[0] and "Traceback" not in "".join(outputs)
    assert (tmp_path / "scontrol.txt").read_text() == f"requeue {job}\n"
    run_dir = tmp_path / "outputs" / f"slurm-{job}-0"
    assert (tmp_path / "saved.txt").read_text() == f"{run_dir}/checkpoints/last.ckpt\n"
    saved = (run_dir / "checkpoints" / "last.ckpt").resolve().name
    assert saved == "step_000001.ckpt"

    finish(srun(job, tmp_path, bin_dir, *overrides))  # as SLURM starts a requeued job
    assert os.listdir(tmp_path / "outputs") == [run_dir.name]
    expected = two_local_ranks("ddp", TOY)
    assert equal_but_time(run_dir / "metrics.csv", expected / "metrics.csv") == []
    assert sorted(path.name for path in run_dir.glob("log*.txt")) == ["log.rank1.txt", "log.txt"]
    assert (tmp_path / "scontrol.txt").read_text() == f"requeue {job}\n"


@pytest.mark.heavy
def test_script_under_srun_trains_and_evaluates_on_all_tasks(tmp_path):
    rows = [{"question": f"{a}+1", "answer": str(a + 1)} for a in range(4)]
    script = tmp_path / "script.py"
    script.write_text(
        "import rlzoo\n"
        "import torch.distributed as dist\n"
        f"run = rlzoo.train(*{TOY}, run_dir='run')\n"
        f"scores = run.evaluate({rows}, k=2, max_response_tokens=4)\n"
        "print(dist.get_world_size(), 'ranks,', scores.loc['file', 'questions'], 'questions')\n"
    )
    job = free_job()
    tasks = [
        forked.Program(
            str(script),
            [],
            tmp_path / f"terminal{task}.txt",
            cwd=tmp_path,
            variables=environment(**task_variables(job, task)),
        )
        for task in range(2)
    ]
    for task in tasks:
        output, _ = task.communicate(PATIENCE)
        assert task.returncode == 0 and "2 ranks, 4 questions" in output, output
