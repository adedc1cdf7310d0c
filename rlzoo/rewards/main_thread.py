"""Hands calls from background threads to the main thread, the only one that handles signals.

The main thread runs them between responses, and wherever it waits for a thread that scores.
"""

import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any

from rlzoo.rewards.concurrency import POLL_SECONDS, in_main_thread, raise_if_abandoned

# While the main thread waits, it looks for new calls at this interval.
CHECK_SECONDS = 0.005

_calls: SimpleQueue[tuple[Callable[[], Any], Future[Any]]] = SimpleQueue()


def hand_over[T](call: Callable[[], T]) -> T:
    """Waits until the main thread has run `call`, and returns its result.

    Raises:
        Abandoned: the reward was closed in the meantime.
    """
    future: Future[T] = Future()
    _calls.put((call, future))
    try:
        while not wait([future], POLL_SECONDS).done:
            raise_if_abandoned()
        return future.result()
    finally:
        future.cancel()


def run_handed_calls() -> None:
    """Runs the calls that wait for the main thread. In any other thread, it does nothing."""
    if _calls.empty() or not in_main_thread():
        return
    with suppress(Empty):
        while True:
            # A thread often hands over its next call right after the last one.
            call, future = _calls.get(timeout=CHECK_SECONDS)
            if not future.set_running_or_notify_cancel():
                continue
            try:
                future.set_result(call())
            except BaseException as error:
                future.set_exception(error)
                if isinstance(error, KeyboardInterrupt | SystemExit):
                    raise


def wait_for_thread(future: Future[Any], seconds: float = float("inf")) -> None:
    """Waits up to `seconds` for a thread's future, and runs the calls that it hands over."""
    deadline = time.monotonic() + seconds
    while not wait([future], CHECK_SECONDS).done and time.monotonic() < deadline:
        run_handed_calls()
