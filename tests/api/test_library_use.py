"""`train` called by a program of the user's own: from a thread, several times, from a terminal that
is closed."""

import fcntl
import io
import logging
import os
import pty
import select
import signal
import subprocess
import sys
import termios
import threading
import time
import warnings

import pytest
import torch

from rlzoo.config.composition import compose_config
from rlzoo.launch.process_state import redirect_library_logs, restored_process
from rlzoo.launch.training import train
from rlzoo_bench.helpers._equal import equal_but_time
from tests.helpers import warm
from tests.loop.whole_runs import SMALL


def process_state() -> dict[str, object]:
    root = logging.getLogger()
    return {
        "signals": [signal.getsignal(number) for number in sorted(signal.valid_signals())],
        "handlers": [*root.handlers, *logging.getLogger("lightning").handlers],
        "warnings": warnings.showwarning,
        "threads": torch.get_num_threads(),
        "deterministic": torch.are_deterministic_algorithms_enabled(),
        "random": torch.get_rng_state().tolist(),
        "environment": dict(os.environ),
    }


def test_compiler_commands_go_to_the_log_alone(tmp_path):
    root, terminal = logging.getLogger(), logging.StreamHandler(io.StringIO())
    command = {"levelno": logging.INFO, "pathname": "setuptools/_distutils/spawn.py", "msg": "gcc"}
    root.addHandler(terminal)
    try:
        with restored_process():
            redirect_library_logs(tmp_path)
            root.handle(logging.makeLogRecord(command))
            root.handle(logging.makeLogRecord(command | {"pathname": "mine.py", "msg": "mine"}))
        assert terminal.stream.getvalue() == "mine\n" and terminal.filters == []
        assert "gcc" in (tmp_path / "log.txt").read_text()
    finally:
        root.removeHandler(terminal)


LOG_LINES = """
import logging
from hydra.core.utils import configure_log
from rlzoo.config.composition import hydra_config

with hydra_config([]) as cfg:
    configure_log(cfg.hydra.job_logging)
for name in ("httpx", "httpx2", "rlzoo"):
    logging.getLogger(name).info(name)
"""


@pytest.mark.slow
def test_requests_to_the_hub_are_not_printed():
    done = subprocess.run([sys.executable, "-c", LOG_LINES], capture_output=True, text=True)
    assert done.stdout == "rlzoo\n", done.stderr


@pytest.fixture
def two_threads():
    """Another number than a run sets; a run with two would spin on a busy machine."""
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(1)


@pytest.mark.slow
def test_training_in_a_thread_is_equal_and_restores_the_process(two_threads, tmp_path):
    runs = [tmp_path / "thread", tmp_path / "again"]
    overrides = [*warm.SMALL, "report=false"]
    configs = [compose_config([*overrides, f"run_dir={run_dir}"], "train") for run_dir in runs]
    errors: list[BaseException] = []

    def in_thread() -> None:
        try:
            train(configs[0])
        except BaseException as error:
            errors.append(error)

    logging.captureWarnings(True)  # as the program may have it
    before = process_state()
    thread = threading.Thread(target=in_thread)
    thread.start()
    thread.join()
    assert errors == [] and process_state() == before
    logging.captureWarnings(False)
    before = process_state()
    train(configs[1])
    assert process_state() == before
    assert equal_but_time(*(run_dir / "metrics.csv" for run_dir in runs)) == []
    for run_dir in runs:
        assert (run_dir / "log.txt").read_text().count("GPU available") == 1


@pytest.mark.slow
@pytest.mark.heavy
def test_a_run_whose_terminal_is_closed_saves(tmp_path):
    run_dir = tmp_path / "run"
    terminal, end = pty.openpty()

    def take_terminal() -> None:
        os.setsid()
        fcntl.ioctl(end, termios.TIOCSCTTY, 0)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # nohup of the tests would be inherited

    command = [sys.executable, "-m", "rlzoo.run", f"run_dir={run_dir}", *SMALL]
    command += ["limits.max_responses=100000", "engine=transformers_process"]
    process = subprocess.Popen(
        command, stdin=end, stdout=end, stderr=end, preexec_fn=take_terminal, cwd=tmp_path
    )
    os.close(end)
    deadline = time.monotonic() + 600
    while not (run_dir / "rollouts" / "step_000000.parquet").exists():
        assert process.poll() is None and time.monotonic() < deadline
        if select.select([terminal], [], [], 0.1)[0]:  # a full terminal would hold up the run
            os.read(terminal, 4096)
    os.kill(process.pid, signal.SIGSTOP)  # so that the terminal is gone before it can print
    os.close(terminal)
    os.kill(process.pid, signal.SIGCONT)
    try:
        assert process.wait(300) == 143
    finally:
        process.kill()
    steps = len(list((run_dir / "rollouts").glob("step_*.parquet")))
    assert (run_dir / "checkpoints" / "last.ckpt").resolve().name == f"step_{steps:06d}.ckpt"
