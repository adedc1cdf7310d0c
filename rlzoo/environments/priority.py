"""Prioritizes the generation requests and tool calls of episodes that run concurrently."""

import heapq
import itertools
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

from rlzoo.engines.base import Request, longest_first
from rlzoo.utils.thread_device import on_same_gpu


def episode_priorities(requests: Sequence[Request]) -> dict[tuple[int, int], int]:
    """Returns the `Request.priority` of each episode, by (request index, response index).

    The priority is the episode's position in the order in which engines start responses. A call
    that several episodes share has the priority of the earliest. If calls were served in order of
    arrival, an episode's next call would wait for all other episodes, and these would evict its
    prefix from the KV cache.
    """
    return {key: position for position, key in enumerate(longest_first(requests))}


class PriorityPool:
    """A pool of at most `size` threads that runs calls with lower priority values first.

    Unlike a `ThreadPoolExecutor`, it does not keep the process alive for a call that nobody waits
    for.
    """

    def __init__(self, size: int, name: str) -> None:
        self.size = size
        self.name = name
        self.num_threads = 0
        self.numbers = itertools.count()
        # A heap of (priority, submission number, call, future).
        self.waiting: list[tuple[int, int, Callable[[], Any], Future[Any]]] = []
        self.lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        return PriorityPool, (self.size, self.name)

    def next_priority(self) -> int:
        """Returns a priority value that is served after all values returned so far."""
        return next(self.numbers)

    def submit[T](self, call: Callable[[], T], priority: int) -> Future[T]:
        future: Future[T] = Future()
        with self.lock:
            heapq.heappush(self.waiting, (priority, next(self.numbers), call, future))
            if self.num_threads < self.size:
                threading.Thread(
                    target=on_same_gpu(self._work), name=self.name, daemon=True
                ).start()
                self.num_threads += 1
        return future

    def _work(self) -> None:
        while True:
            with self.lock:
                if not self.waiting:
                    self.num_threads -= 1
                    return
                *_, call, future = heapq.heappop(self.waiting)
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except BaseException as error:
                    # `future.result` raises the error again in the caller's thread.
                    future.set_exception(error)
