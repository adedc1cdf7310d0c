"""Counts the operations that make the CPU wait for the GPU."""

import ctypes
import inspect
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import rlzoo
from tests.simulated_gpu.device.backend import backend

PACKAGE = f"{Path(rlzoo.__file__).parent}/"
synchronizations: Counter[str] = Counter()  # by line of rlzoo's source


@contextmanager
def counting_waits() -> Iterator[None]:
    """Context in which waits are added to `synchronizations`."""
    backend().set_wait_callback(count_wait)
    try:
        yield
    finally:
        backend().set_wait_callback(None)


@ctypes.CFUNCTYPE(None)
def count_wait() -> None:
    synchronizations[rlzoo_line()] += 1


def rlzoo_line() -> str:
    """The line of rlzoo's source that is being executed: `engines/rows.py:56`."""
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code.co_filename.startswith(PACKAGE):
            return f"{frame.f_code.co_filename.removeprefix(PACKAGE)}:{line}"
    return "elsewhere"
