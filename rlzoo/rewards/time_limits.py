"""Calls a user's reward function or tool with a time limit.

In both the main thread and a background thread, a late call is interrupted by an exception. If that
fails, the watchdog ends the run.
"""

import inspect
import itertools
import math
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import contextmanager
from random import Random

from rlzoo.rewards.concurrency import can_hand_over
from rlzoo.rewards.threads import Alarm, in_background, raise_in_thread
from rlzoo.rewards.watchdog import INTERRUPT, watchdog

# A function that catches the interruption is interrupted again after this time.
REPEAT_SECONDS = 1.0


class CallTimeout(Exception):
    """A reward or a tool did not return within its time limit."""


class Interrupted(BaseException):
    """Raised inside a late call. It is not an `Exception`, which many functions would catch."""


def call_in_thread[T](
    call: Callable[[], T], name: str, seconds: float | None, generator: Random | None = None
) -> T:
    """Runs a call in a new thread, and waits for its result.

    Args:
        name: the subject of the watchdog's message, such as "The tool search".
        seconds: the time limit, or None for no limit.
        generator: see `in_background`.

    Raises:
        CallTimeout: the call is late. If it is blocked, its thread ends once it wakes up.
    """
    running: list[int] = []

    def run() -> T:
        # The main thread may be the one that waits for this call.
        can_hand_over.set(False)
        running.append(threading.get_ident())
        try:
            return call()
        finally:
            running.clear()

    if seconds is None:
        return in_background(run, "rlzoo-call", generator).result()
    with watchdog.watching(name, seconds):
        future = in_background(run, "rlzoo-call", generator)
        if wait([future], min(seconds, threading.TIMEOUT_MAX)).done:
            return future.result()
        # If the thread kept computing, it could hold the GIL when nothing watches it.
        for thread in running:
            raise_in_thread(thread, Interrupted)
    raise CallTimeout


def call_in_main_thread[T](call: Callable[[], T], name: str, seconds: float | None) -> T:
    """Runs a call in the main thread, which must be the caller. See `call_in_thread`.

    The time limit does not use SIGALRM, so the function is free to set its own alarm.
    """
    if seconds is None:
        with cancelling_alarm():
            return call()
    deadline = math.inf
    is_late = False

    def interrupt(*_: object) -> None:
        nonlocal deadline, is_late
        if time.monotonic() >= deadline:
            deadline = time.monotonic() + REPEAT_SECONDS
            is_late = True
            raise Interrupted

    previous = signal.signal(INTERRUPT, interrupt)
    try:
        with watchdog.watching(name, seconds, interrupts=True), cancelling_alarm():
            try:
                deadline = time.monotonic() + seconds
                result = call()
            finally:
                deadline = math.inf
    except Interrupted, Exception:
        if not is_late:
            raise
    finally:
        signal.signal(INTERRUPT, previous or signal.SIG_DFL)
    # The result of a function that caught the interruption is not reliable.
    if is_late:
        raise CallTimeout
    return result


@contextmanager
def cancelling_alarm() -> Iterator[None]:
    """Cancels an alarm that a function leaves behind, since it would go off during training."""
    program_has_alarm = any(signal.getitimer(signal.ITIMER_REAL))
    try:
        yield
    finally:
        if not program_has_alarm:
            signal.alarm(0)


def raising_signal(error: BaseException) -> int | None:
    """Returns the number of the signal whose handler raised `error`, or None.

    A handler is recognized by its arguments: a number, and the frame that it has interrupted.
    """
    if isinstance(error, Alarm):
        return signal.SIGALRM
    for frame, _ in traceback.walk_tb(error.__traceback__):
        parameters = inspect.getargvalues(frame)
        arguments = [*map(parameters.locals.get, parameters.args)]
        if isinstance(further := parameters.locals.get(parameters.varargs or ""), tuple):
            arguments += further
        for number, interrupted in itertools.pairwise(arguments):
            if isinstance(number, int) and interrupted is not None and interrupted is frame.f_back:
                return number
    return None
