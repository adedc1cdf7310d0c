"""Locks a run's folder, so that two runs cannot write to it."""

import fcntl
import logging
from contextlib import suppress
from pathlib import Path
from typing import IO

from rlzoo.errors import UserError

log = logging.getLogger(__name__)
LOCK = ".lock"


def lock_folder(run_dir: Path) -> IO[str]:
    """Creates a directory and locks it for as long as the returned file is open.

    Raises:
        UserError: the directory cannot be created or written to, or another process has the lock.
    """
    make(run_dir)
    path = run_dir / LOCK
    try:
        lock = path.open("a")
    except OSError as error:
        raise UserError(
            f"run_dir={run_dir} cannot be written to: {path} {reason(error)}. Choose another"
            " run_dir, or change its permissions."
        ) from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        lock.close()
        raise FolderInUse(
            f"run_dir={run_dir} is in use by another process. Wait for it, or choose another"
            " run_dir."
        ) from error
    except OSError as error:
        log.warning(
            "run_dir=%s is on a file system that does not support locks %s.",
            run_dir,
            reason(error),
        )
    return lock


def unlock(lock: IO[str]) -> None:
    # Closing alone would leave the lock to the processes that the run has forked.
    with lock, suppress(OSError):
        fcntl.flock(lock, fcntl.LOCK_UN)


def make(run_dir: Path) -> None:
    """Creates the directory, or raises a UserError with the reason."""
    try:
        run_dir.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(
            f"run_dir={run_dir} cannot be created: {reason(error)}. Choose another run_dir."
        ) from error


def reason(error: OSError) -> str:
    """Formats the file name and the message of an OSError, in parentheses."""
    return f"({error.filename or ''}: {error.strerror or error})".replace("(: ", "(")


class FolderInUse(UserError):
    """Another process has locked the folder."""
