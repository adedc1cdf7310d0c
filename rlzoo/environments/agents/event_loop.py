"""The event loop that the episodes of an `async def` agent share.

With a single loop, episodes can share locks and connections, as they would in the agent's own
program, even with the episodes of a later run. But one episode can also block the loop, so the loop
tracks which episode owns each task.
"""

import asyncio
import selectors
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from rlzoo.environments.agents.threads import end_later
from rlzoo.utils.event_loops import LoopThread

# The event loop counts as blocked if one task runs for this long without yielding.
RESPONSE_SECONDS = 0.5


class Owner(NamedTuple):
    """Identifies the episode that has started an asyncio task."""

    agent: object
    api_key: str


_owner: ContextVar[Owner | None] = ContextVar("rlzoo_episode", default=None)


class IdleSelector(selectors.DefaultSelector):
    """An asyncio selector that signals when its event loop has nothing left to run.

    It signals by setting the events in `when_idle`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.when_idle: list[threading.Event] = []

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        while timeout != 0 and self.when_idle:
            self.when_idle.pop().set()
        return super().select(timeout)


class AgentLoop(LoopThread):
    """An event loop that tracks which episode each task belongs to."""

    def make_loop(self) -> asyncio.AbstractEventLoop:
        self.selector = IdleSelector()
        self.owners: WeakKeyDictionary[asyncio.Task[Any], Owner | None] = WeakKeyDictionary()
        loop = asyncio.SelectorEventLoop(self.selector)
        loop.set_task_factory(self._create_task)
        return loop

    def submit_for(self, owner: Owner, coroutine: Coroutine[Any, Any, Any]) -> Future[Any]:
        """Runs a coroutine, and assigns it and all tasks that it starts to the episode `owner`."""
        token = _owner.set(owner)
        try:
            return self.submit(coroutine)
        finally:
            _owner.reset(token)

    def blocking_owner(self) -> Owner | None:
        """Returns the owner of the task that is blocking the loop, or None if none is."""
        task = asyncio.current_task(self.loop)
        has_run = threading.Event()
        self.call_soon(has_run.set)
        if task is None or has_run.wait(RESPONSE_SECONDS):
            return None
        return self.owners.get(task) if asyncio.current_task(self.loop) is task else None

    def wait_until_idle(self) -> None:
        """Waits up to `RESPONSE_SECONDS` until the event loop has no task that is ready to run."""
        is_idle = threading.Event()
        self.call_soon(self.selector.when_idle.append, is_idle)
        is_idle.wait(RESPONSE_SECONDS)

    def release(self, agent: object) -> None:
        """Cancels the tasks that an agent's episodes have left behind.

        If one of these tasks blocks the loop, the whole loop is closed instead.
        """
        owner = self.blocking_owner()
        if owner is not None and owner.agent is agent:
            self.close()
        else:
            self.call_soon(self._cancel_tasks, agent)

    def close(self) -> None:
        super().close()
        end_later(self.thread)

    def _cancel_tasks(self, agent: object) -> None:
        for task, owner in [*self.owners.items()]:
            if owner is not None and owner.agent is agent:
                task.cancel()

    def _create_task(
        self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any
    ) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=loop, **options)
        self.owners[task] = _owner.get()
        return task
