"""The functions of the stand-in's driver that Python calls."""

import ctypes
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

FOLDER = Path(os.environ["STANDIN_DIR"])
driver = ctypes.PyDLL(str(FOLDER / "libstandin.so"))
driver.standin_hash.restype = ctypes.c_size_t

# A graph keeps only the address of a function, so the function has to stay alive here.
recorded_functions = []


@contextmanager
def dry_launches() -> Iterator[None]:
    """Context in which this thread's kernels are checked, but have no effect and are not logged."""
    driver.standin_dry(1)
    try:
        yield
    finally:
        driver.standin_dry(-1)


def is_dry() -> bool:
    return driver.standin_dry(0) > 0


@contextmanager
def lazy_values() -> Iterator[None]:
    """Context in which costly kernels compute nothing. A graph still records them."""
    driver.standin_lazy(1)
    try:
        yield
    finally:
        driver.standin_lazy(0)


def is_lazy() -> bool:
    return bool(driver.standin_lazy(-1))


def enqueue(work: Callable[[], None]) -> None:
    """Does the work at once, or at each replay of the graph that is being captured."""
    if not driver.standin_is_capturing():
        work()
        return
    recorded_functions.append(ctypes.CFUNCTYPE(None)(lambda: replay(work)))
    driver.standin_record(recorded_functions[-1])


def replay(work: Callable[[], None]) -> None:
    try:
        work()
    except Exception as error:
        # ctypes prints an exception of a callback, and goes on. The log fails the run.
        log("error", f"in a graph: {error!r}")
        raise


def log(kind: str, text: str) -> None:
    driver.standin_log(kind.encode(), text.encode())
