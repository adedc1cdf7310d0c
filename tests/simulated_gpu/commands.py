"""Commands on the simulated GPUs. A real process has its exit tested too."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Sequence

from tests.helpers.warm import ROOT
from tests.simulated_gpu.device.pools import RELEASED_TWICE
from tests.simulated_gpu.patches import NUM_GPUS, gpu_names


def run_module(module: str, *arguments: object, gpus: int = NUM_GPUS) -> None:
    """Runs `python -m MODULE ARGUMENTS`, which must succeed and print no stack trace."""
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.simulated_gpu", module, *map(str, arguments)],
        cwd=ROOT,
        env=os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": gpu_names(gpus)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        output, _ = process.communicate(timeout=1800)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # ranks that hang
    print(output)
    assert process.returncode == 0, output
    assert_ended_cleanly(output)


def run_forked(*commands: Sequence[str], gpus: int = NUM_GPUS) -> None:
    """As `run_module` for each command in turn, but they and their ranks share the imports."""
    run_module("tests.simulated_gpu.forks", *map(shlex.join, commands), gpus=gpus)


def assert_ended_cleanly(output: str) -> None:
    assert not any(text in output for text in ("Traceback", "frame #0", RELEASED_TWICE)), output
