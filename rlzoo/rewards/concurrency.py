"""What rewards need to be called from several threads, and to be closed meanwhile.

With `max_staleness`, each queued rollout step calls the reward from a thread of its own. A run does
not wait for these calls at its end: closing the reward abandons all work that began before, in
whichever thread it goes on. Work that begins later, such as another run, is not affected.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Generic, TypeVar

T = TypeVar("T")
POLL_SECONDS = 0.05  # after which a call that waits looks whether it has been abandoned

# Of a background thread: when the first thread of its work was created, by time.monotonic_ns()
_began: ContextVar[int | None] = ContextVar("rlzoo_began", default=None)
# Whether any reward whose call this thread works for has abandoned it
_checks: ContextVar[tuple[Callable[[], bool], ...]] = ContextVar("rlzoo_checks", default=())


class Abandoned(BaseException):
    """Ends a call of a reward that has been closed. No `Exception`, since no part has failed."""


class Calls:
    """The calls of one reward."""

    def __init__(self) -> None:
        self.abandoned_at = 0  # by time.monotonic_ns()

    @contextmanager
    def running(self) -> Iterator[None]:
        """The context of a call, in which `is_abandoned` applies to it.

        Raises:
            Abandoned: at the start or at the end.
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
        """Abandons the work that has begun, unless this thread is part of such work: a reward
        function may close a reward that it uses again."""
        if _began.get() is None:
            self.abandoned_at = time.monotonic_ns()


def is_abandoned() -> bool:
    """Whether nobody waits any more for the reward that this thread computes."""
    return any(check() for check in _checks.get())


def raise_if_abandoned() -> None:
    if is_abandoned():
        raise Abandoned


def as_same_work(target: Callable[[], None]) -> Callable[[], None]:
    """The target of a new thread that is abandoned together with the work of this one."""
    began = _began.get() or time.monotonic_ns()
    checks = _checks.get()

    def run() -> None:
        _began.set(began)
        _checks.set(checks)
        target()

    return run


class OfLastCall(Generic[T]):
    """An attribute with a list that describes an object's last call. Each thread has its own."""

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
