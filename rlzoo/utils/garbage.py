"""Keeps Python's garbage collector away from the objects that large libraries create on import.

PyTorch, Lightning, transformers and vLLM create a million objects that live as long as the process.
Every full collection spends half a second on them, including the collections at exit. `gc.freeze`
hides them from the collector. A frozen reference cycle is never freed, so only rlzoo's own commands
freeze objects. A program that imports rlzoo keeps its collector unchanged.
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
    """Declares that this process runs only one rlzoo command and then exits."""
    atexit.unregister(prepare_exit)
    atexit.register(prepare_exit)
    token = _is_command.set(True)
    try:
        yield
    finally:
        _is_command.reset(token)


@contextmanager
def large_imports() -> Iterator[None]:
    """Pauses garbage collection in the block; calls `gc.freeze` if modules were imported.

    It does nothing outside a `command_process`.
    """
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
    """Speeds up the exit by seconds, by not freeing the libraries' objects one at a time.

    User modules may rely on that cleanup, for example to close an archive that they left open. So
    if any are loaded, the process exits normally.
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
    # Read `__dict__` directly, because `getattr` would make a lazy module import its submodules.
    files = [getattr(module, "__dict__", {}).get("__file__") for module in reversed(modules)]
    return any(isinstance(file, str) and is_user_code(file) for file in files)


def flush_open_files() -> None:
    """Flushes all open buffered files, because `gc.freeze` keeps them from being closed."""
    for thing in gc.get_objects():
        if type(thing) in BUFFERED_FILES:
            # Ignore files that are already closed, and pipes whose reader is gone.
            with suppress(ValueError, OSError):
                thing.flush()
