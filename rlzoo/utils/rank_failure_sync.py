"""Lets a failed rank find out whether the other ranks are waiting for it in an `all_gather`.

Only in such an exchange can it send them its error. They may instead be waiting in a tensor
collective, such as the gathering of sharded weights, which the failed rank can no longer join.
"""

import time
from contextlib import suppress

from torch.distributed import Store  # type: ignore[attr-defined]  # public, but not in its stubs

# How long a rank with an error waits for the other ranks to reach their next `all_gather`.
PATIENCE_SECONDS = 30.0
POLL_SECONDS = 0.02
# When a rank stops taking part in `all_gather` calls, it writes this value to the process group's
# store, in place of its call count.
LEFT = -1


class Attendance:
    """Shares each rank's count of entered `all_gather` calls via the process group's store."""

    def __init__(self) -> None:
        # The store is None except while a run with several ranks is training.
        self.store: Store | None = None
        self.keys: list[str] = []  # the store key of each rank
        self.rank = 0
        self.num_exchanges = 0

    def begin(self, store: Store, run_id: str, rank: int, num_ranks: int) -> None:
        self.store = store
        self.keys = [f"rlzoo/{run_id}/{other}" for other in range(num_ranks)]
        self.rank = rank
        self.num_exchanges = 0
        self._publish(0)

    def enter_exchange(self) -> None:
        self.num_exchanges += 1
        self._publish(self.num_exchanges)

    def leave(self) -> None:
        """Tells the other ranks not to wait for this one."""
        self._publish(LEFT)
        self.store = None

    def wait_for_all(self) -> bool:
        """Waits for all ranks to reach the next `all_gather`; returns whether they did in time.

        Raises:
            RuntimeError: the process that hosts the store has exited.
        """
        if self.store is None:
            return False
        upcoming = self.num_exchanges + 1
        self._publish(upcoming)
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            slowest = min(map(int, self.store.multi_get(self.keys)))
            if slowest in (upcoming, LEFT) or time.monotonic() > deadline:
                return slowest == upcoming
            time.sleep(POLL_SECONDS)

    def _publish(self, number: int) -> None:
        if self.store is not None:
            # A lost connection is ignored here, because the next `all_gather` reports it.
            with suppress(RuntimeError):
                self.store.set(self.keys[self.rank], str(number))


attendance = Attendance()
