"""Keeps Python's garbage collector away from the objects that large libraries create on import.

PyTorch, Lightning, transformers and vLLM create a million objects that live as long as the process.
Each full collection spends half a second on them, and so does each of those at the exit.
`gc.freeze` hides them from the collector. A frozen reference cycle is never freed, so only a
command of rlzoo freezes anything: a program that imports rlzoo keeps its collector as it is.
"""

import atexit
import gc
import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from rlzoo.errors import is_user_code

BUFFERED_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)

_is_command: ContextVar[bool] = ContextVar("is_command", default=False)


@contextmanager
def command_process() -> Iterator[None]:
    """Declares that the process exists to run one command of rlzoo, and exits after it."""
    atexit.unregister(prepare_exit)
    atexit.register(prepare_exit)
    token = _is_command.set(True)
    try:
        yield
    finally:
        _is_command.reset(token)


@contextmanager
def large_imports() -> Iterator[None]:
    """Pauses the collector of a `command_process`, and freezes all objects at the end if anything
    was imported. Does nothing in any other process."""
    if not _is_command.get() or not gc.isenabled():
        yield
        return
    num_modules = len(sys.modules)
    gc.collect()
    gc.disable()
    try:
        yield
        if len(sys.modules) > num_modules:
            gc.freeze()
    finally:
        gc.enable()


def prepare_exit() -> None:
    """Spares the interpreter the seconds in which it would free the libraries object by object.

    The user's own modules may rely on that, for example to close an archive that they have left
    open. If there are any, the process exits as every Python program does.
    """
    if has_user_modules():
        gc.unfreeze()
        return
    gc.collect()
    gc.unfreeze()
    flush_open_files()
    gc.freeze()


def has_user_modules() -> bool:
    modules = [module for name, module in sys.modules.copy().items() if name != "__main__"]
    # `getattr` would make a lazy module import its parts.
    files = [getattr(module, "__dict__", {}).get("__file__") for module in reversed(modules)]
    return any(isinstance(file, str) and is_user_code(file) for file in files)


def flush_open_files() -> None:
    """Writes what files have buffered, since a frozen file is never closed."""
    for thing in gc.get_objects():
        if type(thing) in BUFFERED_FILES:
            with suppress(ValueError, OSError):  # The file is closed, or its reader is gone.
                thing.flush()
