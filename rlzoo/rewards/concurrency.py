"""Lets several threads call a reward, and lets the reward be closed while they do.

With `max_staleness`, each queued rollout step calls the reward from its own thread. A run does not
wait for these calls at its end. Instead, closing the reward abandons all work that began earlier,
in any thread. Work that begins later, such as another run, is not affected.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from threading import main_thread
from typing import Any

# While a reward call waits, it checks at this interval whether it has been cancelled.
POLL_SECONDS = 0.05

# Holds the time (`time.monotonic_ns()`) at which a background thread's job began. A thread that is
# started by another background thread inherits that thread's value.
_began: ContextVar[int | None] = ContextVar("rlzoo_began", default=None)
# Holds one check function for each reward call that this thread is running. A check returns True
# once its call has been cancelled by closing the reward.
_checks: ContextVar[tuple[Callable[[], bool], ...]] = ContextVar("rlzoo_checks", default=())
# Whether this background thread works for the main thread, which then runs the calls that it hands
# over. This is False if the user has started the run in another thread.
can_hand_over: ContextVar[bool] = ContextVar("rlzoo_can_hand_over", default=False)


class Abandoned(BaseException):
    """Raised inside a running reward call after the reward has been closed.

    It is not an `Exception`, so that it does not count as a failure of the reward function.
    """


class Calls:
    """Lets the running calls of a reward be abandoned (cancelled) when the reward is closed."""

    def __init__(self) -> None:
        # Reward calls that began before this time (`time.monotonic_ns()`) are cancelled.
        self.abandoned_at = 0

    @contextmanager
    def running(self) -> Iterator[None]:
        """Marks a block as one reward call, so that `is_abandoned` can detect its cancellation.

        Raises:
            Abandoned: the call is found abandoned on entering or on leaving the context.
        """
        began = _began.get() or time.monotonic_ns()
        token = _checks.set((*_checks.get(), lambda: began < self.abandoned_at))
        try:
            raise_if_abandoned()
            yield
            raise_if_abandoned()
        finally:
            _checks.reset(token)

    def abandon(self) -> None:
        """Cancels the running calls of this reward, unless called from a background thread.

        A background thread is exempt because a reward function may close another reward and then
        use it again.
        """
        if _began.get() is None:
            self.abandoned_at = time.monotonic_ns()


def is_abandoned() -> bool:
    """Returns whether this thread is running a reward call whose result is not needed anymore."""
    return any(check() for check in _checks.get())


def raise_if_abandoned() -> None:
    if is_abandoned():
        raise Abandoned


def in_main_thread() -> bool:
    # `main_thread` is imported by name, because `threads.py` replaces `threading.main_thread`.
    return threading.current_thread() is main_thread()


def as_same_work(target: Callable[[], None]) -> Callable[[], None]:
    """Wraps a thread's target so that cancelling the current reward call cancels it too."""
    began = _began.get() or time.monotonic_ns()
    checks = _checks.get()
    works_for_main = in_main_thread() or can_hand_over.get()

    def run() -> None:
        _began.set(began)
        _checks.set(checks)
        can_hand_over.set(works_for_main)
        target()

    return run


class OfLastCall[T]:
    """A descriptor for a thread-local list that holds details of a reward's last call."""

    def __set_name__(self, owner: type, name: str) -> None:
        self.key = f"_{name}_by_thread"

    def __get__(self, instance: object, owner: type | None = None) -> list[T]:
        values: list[T] = [] if instance is None else self._local(instance).setdefault("values", [])
        return values

    def __set__(self, instance: object, values: list[T]) -> None:
        self._local(instance)["values"] = values

    def _local(self, instance: object) -> dict[str, Any]:
        local: threading.local = vars(instance).setdefault(self.key, threading.local())
        return vars(local)
