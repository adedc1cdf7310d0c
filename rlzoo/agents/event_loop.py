"""The event loop that the episodes of an `async def` agent share.

One loop lets them share locks and connections, as in the agent's own program. An episode can also
block it, so the loop knows whose task it runs.
"""

import asyncio
import selectors
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary

from rlzoo.agents.threads import end_later

RESPONSE_SECONDS = 0.5  # a loop that runs one task for this long is blocked

_owner: ContextVar[object] = ContextVar("rlzoo_episode", default=None)


class IdleSelector(selectors.DefaultSelector):
    """Sets events as soon as its loop has nothing more to run."""

    def __init__(self) -> None:
        super().__init__()
        self.when_idle: list[threading.Event] = []

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        while timeout != 0 and self.when_idle:
            self.when_idle.pop().set()
        return super().select(timeout)


class AgentLoop:
    """An event loop in a thread that does not keep the process alive."""

    def __init__(self) -> None:
        self.selector = IdleSelector()
        self.loop = asyncio.SelectorEventLoop(self.selector)
        self.loop.set_task_factory(self._create_task)
        self.owners: WeakKeyDictionary[asyncio.Task[Any], object] = WeakKeyDictionary()
        self.is_closed = False
        self.thread = threading.Thread(target=self._run, name="rlzoo-agent-loop", daemon=True)
        self.thread.start()

    def submit(self, coroutine: Coroutine[Any, Any, Any], owner: object) -> Future[Any]:
        """Runs a coroutine. It and all tasks that it starts belong to `owner`."""
        token = _owner.set(owner)
        try:
            return asyncio.run_coroutine_threadsafe(coroutine, self.loop)
        finally:
            _owner.reset(token)

    def blocking_owner(self) -> object:
        """The owner of the task that blocks the loop; None if the loop is free."""
        task = asyncio.current_task(self.loop)
        has_run = threading.Event()
        self.loop.call_soon_threadsafe(has_run.set)
        if task is None or has_run.wait(RESPONSE_SECONDS):
            return None
        return self.owners.get(task) if asyncio.current_task(self.loop) is task else None

    def wait_until_idle(self) -> None:
        """Returns when all tasks wait for something, or after `RESPONSE_SECONDS`."""
        is_idle = threading.Event()
        self.loop.call_soon_threadsafe(self.selector.when_idle.append, is_idle)
        is_idle.wait(RESPONSE_SECONDS)

    def close(self) -> None:
        """Cancels all tasks and ends the thread, as soon as the loop is free."""
        self.loop.call_soon_threadsafe(self._stop)
        end_later(self.thread)

    def _stop(self) -> None:
        self.is_closed = True
        self.loop.stop()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop):
            asyncio.set_event_loop(self.loop)
            while not self.is_closed:
                # A task that raises these leaves the loop; whoever awaits it gets them too
                with suppress(SystemExit, KeyboardInterrupt):
                    self.loop.run_forever()

    def _create_task(
        self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any
    ) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=loop, **options)
        self.owners[task] = _owner.get()
        return task
