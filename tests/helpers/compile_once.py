"""Keeps pytest's workers from compiling the same files at the same time.

In a fresh clone, no module has bytecode yet, and all workers import the same thousands of modules
in the same order. With a lock on each source file, one compiles it and the others read the result.
"""

import fcntl
import os
from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from unittest import mock

import pytest


@contextmanager
def locked(source: str | Path) -> Iterator[None]:
    with open(source, "rb") as file:
        with suppress(OSError):  # NFS cannot lock a file that is open for reading
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def compiling_once() -> AbstractContextManager[object]:
    """Returns a context in which an import waits while another process compiles its module."""
    get_code = SourceFileLoader.get_code
    owner = os.getpid()

    def get_locked_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        # A forked process takes no lock, since a test may suspend it.
        with locked(loader.path) if os.getpid() == owner else nullcontext():
            return get_code(loader, name)

    return mock.patch.object(SourceFileLoader, "get_code", get_locked_code)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    with compiling_once():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Locks test files too, since pytest compiles them with its own loader."""
    # With --assert=plain, or for doctests, Python's loader imports the file and takes the lock.
    rewrites = collector.config.option.assertmode == "rewrite"
    uses_own_loader = rewrites and type(collector) is pytest.Module
    with locked(collector.path) if uses_own_loader else nullcontext():
        return (yield)
