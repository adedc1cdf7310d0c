"""A grader for `rlzoo.rewards.pool.WorkerPool` that is as slow as a test wants."""

import time
from pathlib import Path


def start() -> None:
    """Nothing to prepare."""


def grade(path: str) -> bytes:
    """Creates a file, if the path is not empty, and waits until it is deleted."""
    if path:
        Path(path).touch()
        while Path(path).exists():
            time.sleep(0.01)
    return b"1"
