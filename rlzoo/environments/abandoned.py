"""The instances of episodes that a stop or an error has broken off.

Closing a sandbox can take long, so they stay open until the run has saved, or until further
episodes may need what they hold.
"""

import logging
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import suppress

from rlzoo.environments.priority import PriorityPool

log = logging.getLogger(__name__)


class AbandonedInstances:
    """Closes instances later, and several at once.

    Args:
        threads: instances that close at the same time.
        seconds: `close` gives up if no instance closes for this long.

    Attributes:
        is_deferring: False once the environment is closed, after which nobody calls `close`.
    """

    def __init__(self, threads: int, seconds: float) -> None:
        self.pool = PriorityPool(threads, "rlzoo-close")  # tools may occupy their own threads
        self.seconds = seconds
        self.releases: list[Callable[[], None]] = []
        self.is_deferring = True

    def add(self, releases: list[Callable[[], None]]) -> None:
        """Takes a function for each instance, which closes it."""
        self.releases.extend(releases)
        if not self.is_deferring:
            self.close()

    def close(self) -> None:
        pending = set()
        with suppress(IndexError):  # another thread has taken the last one
            while self.releases:
                pending.add(self.pool.submit(self.releases.pop(0), priority=0))
        while pending:
            closed, pending = wait(pending, self.seconds, FIRST_COMPLETED)
            if not closed:
                log.warning(
                    f"{len(pending)} instances of the environment have not closed within"
                    f" environment.seconds={self.seconds:g}. Their sandboxes may still be running."
                )
                return
