"""Runs asyncio event loops in background threads, so synchronous code can wait for coroutines.

The calling thread may already run a loop of its own, as in a notebook.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Self

from rlzoo.utils.thread_device import current_gpu, select_gpu

# Maps (name, process id) to a shared event loop. The key has the process id because a forked
# process does not inherit the loops' threads.
_shared: dict[tuple[str, int], Any] = {}
_lock = threading.Lock()


class LoopThread:
    """An asyncio event loop in a daemon thread, which does not keep the process alive."""

    def __init__(self, name: str) -> None:
        self.loop = self.make_loop()
        self.is_closed = False
        self._gpu: int | None = None
        # Set when the event loop runs `_stop`, which happens some time after `close` is called.
        self._has_stopped = False
        self.thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.thread.start()

    @classmethod
    def shared(cls, name: str) -> Self:
        """Returns this process's loop called `name`, creating it if it is missing or closed.

        The loop outlives a run, because asyncio locks and clients that a program keeps are bound to
        the loop that first used them.
        """
        key = name, os.getpid()
        with _lock:
            if key not in _shared or _shared[key].is_closed:
                _shared[key] = cls(name)
            loop: Self = _shared[key]
        return loop

    def make_loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.new_event_loop()

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedules a coroutine on the loop, with the caller's GPU as the current device.

        The GPU is selected on every call, because a later run may use another one.
        """
        self.call_soon(self._use_gpu, current_gpu())
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def call_soon(self, function: Callable[..., object], *arguments: Any) -> None:
        self.loop.call_soon_threadsafe(function, *arguments)

    def close(self) -> None:
        """Cancels all tasks and ends the thread, as soon as no task is blocking the loop."""
        self.is_closed = True
        self.call_soon(self._stop)

    def _use_gpu(self, index: int | None) -> None:
        """Selects a GPU in the loop's thread and in the threads of `asyncio.to_thread`."""
        if index != self._gpu:
            self._gpu = index
            select_gpu(index)
            threads = ThreadPoolExecutor(initializer=select_gpu, initargs=(index,))
            self.loop.set_default_executor(threads)

    def _stop(self) -> None:
        self._has_stopped = True
        self.loop.stop()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop):
            asyncio.set_event_loop(self.loop)
            while not self._has_stopped:
                # A task that raises one of these exceptions stops `run_forever`, so restart the
                # loop. The code that awaits the task still gets the exception.
                with suppress(SystemExit, KeyboardInterrupt):
                    self.loop.run_forever()
