"""Stops agent threads that keep running after their episode has ended.

A thread that computes forever, such as in a program that the policy wrote, would hold the GIL half
of the time for the rest of the run.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from random import Random

from rlzoo.rewards.threads import in_background, raise_in_thread

# An agent has this long to clean up and exit by itself before its thread is stopped.
GRACE_SECONDS = 5.0


def in_thread[T](call: Callable[[], T], generator: Random) -> Future[T]:
    """Runs `call` in a thread, and stops the thread if the returned future is cancelled."""
    started: Future[threading.Thread] = Future()

    def run() -> T:
        started.set_result(threading.current_thread())
        return call()

    def on_done(result: Future[T]) -> None:
        if result.cancelled():
            end_later(started.result())

    result = in_background(run, "rlzoo-agent", generator)
    result.add_done_callback(on_done)
    return result


def end_later(thread: threading.Thread) -> None:
    """Raises SystemExit in a thread if it is still alive after GRACE_SECONDS.

    A thread that is waiting or running native code gets the exception at its next line of Python.
    """

    def end() -> None:
        thread.join(GRACE_SECONDS)
        if thread.is_alive() and thread.ident is not None:
            raise_in_thread(thread.ident, SystemExit)

    threading.Thread(target=end, name="rlzoo-agent-end", daemon=True).start()
