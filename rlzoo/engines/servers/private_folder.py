"""A folder for weight files that does not outlive its process, even if that is killed.

A file in /dev/shm takes memory until it is removed. So a small shell process waits for the owner to
end, and then removes the folder. A job scheduler may kill both at once. For that case the owner
holds a lock on the folder, and the next run removes the folders whose lock is free.
"""

import fcntl
import os
import shutil
import subprocess
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path

from rlzoo.logs.machine import is_in_memory

PREFIX = "rlzoo_weights_"
# This file shows that the owner has taken the folder's lock. A folder without it may be brand new.
MARKER = "locked"
# `read` returns when the owner ends, since that closes the pipe. A job scheduler may send the
# ignored signals to all processes of a job.
CLEANER = "trap '' INT TERM HUP USR1 USR2; read -r _; rm -rf -- \"$0\""


class PrivateFolder:
    """A new folder in `parent` that only this user can read. `remove()` deletes it."""

    def __init__(self, parent: Path) -> None:
        remove_abandoned(parent)
        self.path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
        cleaner = subprocess.Popen(
            ["/bin/sh", "-c", CLEANER, self.path],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        lock = os.open(self.path, os.O_RDONLY)
        self.remove = weakref.finalize(self, remove_folder, self.path, lock, cleaner, os.getpid())
        # On a network file system, other nodes might not see the lock.
        if is_in_memory(parent):
            fcntl.flock(lock, fcntl.LOCK_EX)
            (self.path / MARKER).touch()


def remove_folder(path: Path, lock: int, cleaner: subprocess.Popen[bytes], owner: int) -> None:
    # Forked children of the owner also run this finalizer when they exit.
    if os.getpid() != owner:
        return
    shutil.rmtree(path, ignore_errors=True)
    os.close(lock)
    with cleaner:
        cleaner.kill()


def remove_abandoned(parent: Path) -> None:
    """Removes the private folders in `parent` whose owners have ended."""
    for path in parent.glob(f"{PREFIX}*"):
        # The folder stays if it is still locked, or if it belongs to another user.
        with suppress(OSError):
            if not (path / MARKER).exists():
                continue
            lock = os.open(path, os.O_RDONLY)
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(path)
            finally:
                os.close(lock)
