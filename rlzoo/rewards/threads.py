"""Runs rewards and tools in threads as if they were in the main thread.

TRL and verl call reward functions and tools in the main thread, so many of them limit their time
with `signal.alarm`. Python allows that only in the main thread. A reward function that sets an
alarm is therefore moved there (`until_alarm`). Tools run concurrently and stay in their threads,
where a timer emulates the alarm. A call can also get its own generator for `random`, because all
threads share the module's generator.

To do this, functions of `signal`, `threading` and `random` are replaced while such a thread runs.
In all other threads the replacements call the originals. A module that has imported one of them by
name, as in `from signal import alarm`, keeps the original. An emulated alarm does not fire in a
coroutine, and cannot interrupt native code or a blocking call such as `time.sleep`.
"""

import ctypes
import inspect
import math
import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, InvalidStateError
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from threading import main_thread as real_main_thread
from typing import Any

from rlzoo.rewards.concurrency import as_same_work
from rlzoo.utils.event_loops import LoopThread
from rlzoo.utils.thread_device import on_same_gpu

# Only these functions of `random` need to be replaced, because the others call them.
RANDOM = ("random", "getrandbits", "gauss", "seed", "getstate", "setstate")


class Alarm:
    """A mixin for exceptions raised by the handler of an emulated `signal.alarm`."""


class MainThreadNeeded(BaseException):
    """Ends a call of `until_alarm`. It is not an `Exception`, which many functions would catch."""


class State(threading.local):
    in_background = False
    # Whether this thread is running `until_alarm`, and whether its call has tried to set an alarm.
    is_movable = False
    needs_main_thread = False
    handler: Any = None  # this thread's handler for SIGALRM; None uses that of the process
    timer: threading.Timer | None = None
    deadline = 0.0  # when the timer fires, by `time.monotonic`


class Replacements:
    """Patches functions of the standard library while any background call needs the patches."""

    def __init__(self) -> None:
        self.calls: set[object] = set()
        # Maps (module or object, attribute name) to the original function. The value is None if the
        # object inherits the function from its class.
        self.originals: dict[tuple[Any, str], Any] = {}
        self.lock = threading.RLock()

    def begin(self, call: object) -> None:
        with self.lock:
            self.calls.add(call)
            if self.originals:
                return
            for name, function in (("signal", handle), ("alarm", alarm), ("setitimer", setitimer)):
                self.set(signal, name, by_thread(signal, name, function))
            self.set(threading, "main_thread", by_thread(threading, "main_thread", main_thread))
            for name in RANDOM:
                replacement = by_thread(random._inst, name)
                self.set(random._inst, name, replacement)
                self.set(random, name, replacement)

    def set(self, owner: Any, name: str, replacement: Callable[..., Any]) -> None:
        self.originals[owner, name] = vars(owner).get(name)
        setattr(owner, name, replacement)

    def end(self, call: object) -> None:
        with self.lock:
            self.calls.discard(call)
            if not self.calls:
                self.restore()

    def restore(self) -> None:
        """Undoes the patches, even if abandoned calls still run."""
        with self.lock:
            for (owner, name), original in self.originals.items():
                if original is None:
                    delattr(owner, name)
                else:
                    setattr(owner, name, original)
            self.originals.clear()
            self.calls.clear()


_state = State()
_generator: ContextVar[random.Random | None] = ContextVar("rlzoo_random", default=None)
replacements = Replacements()


def in_background[T](
    call: Callable[[], T], name: str, generator: random.Random | None = None
) -> Future[T]:
    """Runs a call in a daemon thread, which does not keep the process alive if it hangs.

    Args:
        name: the name of the thread.
        generator: the generator that `random` uses in this thread; None keeps the process's
            generator.
    """
    future: Future[T] = Future()

    def run() -> None:
        _state.in_background = True
        # InvalidStateError means that the future was cancelled.
        with suppress(InvalidStateError):
            try:
                with replaced_functions(generator), own_alarm():
                    result = call()
                future.set_result(result)
            except BaseException as error:
                # `future.result` raises the error again in the caller.
                future.set_exception(error)

    threading.Thread(target=on_same_gpu(as_same_work(run)), name=name, daemon=True).start()
    return future


def wait_for(result: Any) -> Any:
    """Runs `result` and returns its value if it is a coroutine; else returns it unchanged."""
    if not inspect.iscoroutine(result):
        return result
    future = LoopThread.shared("rlzoo-reward-loop").submit(result)
    try:
        return future.result()
    finally:
        # If the wait was interrupted, the coroutine must not keep running.
        future.cancel()


def until_alarm[T](call: Callable[[], T]) -> T:
    """Runs a call in a thread of `in_background`, but ends it as soon as it sets an alarm.

    Raises:
        MainThreadNeeded: the call has to be repeated in the main thread.
    """
    _state.is_movable = True
    try:
        return call()
    except ValueError as error:
        # This is the error of a `signal.signal` that was imported by name.
        _state.needs_main_thread |= "main thread" in str(error)
        raise
    finally:
        # The function may have caught the first exception.
        if _state.needs_main_thread:
            raise MainThreadNeeded


def move_if_possible() -> None:
    if _state.is_movable:
        _state.needs_main_thread = True
        raise MainThreadNeeded


def main_thread() -> threading.Thread:
    """Makes `until_alarm` pass for the main thread, since some rewards set alarms only there."""
    return threading.current_thread() if _state.is_movable else real_main_thread()


@contextmanager
def replaced_functions(generator: random.Random | None) -> Iterator[None]:
    """Replaces functions of `signal` and `random` while a thread or an async task runs.

    In that thread or task, `random` then uses `generator`. The context must span all of it.
    """
    _generator.set(generator)
    call = object()
    replacements.begin(call)
    try:
        yield
    finally:
        replacements.end(call)


@contextmanager
def own_alarm() -> Iterator[None]:
    """Cancels this thread's alarm at the end, because a later thread may get the same id."""
    try:
        yield
    finally:
        ring_in(0)


def by_thread(
    owner: Any, name: str, function: Callable[..., Any] | None = None
) -> Callable[..., Any]:
    """Returns a replacement for `owner.name` whose behaviour depends on the calling thread.

    In threads of `in_background` it calls `function`, if one is given. Otherwise it calls the
    method `name` of the thread's or task's random generator, or the original if there is no such
    method.
    """
    original = getattr(owner, name)

    def call(*arguments: Any, **keywords: Any) -> Any:
        other = function if _state.in_background else None
        other = other or getattr(_generator.get(), name, None)
        return (other or original)(*arguments, **keywords)

    return call


def handle(number: int, handler: Any) -> Any:
    """Emulates `signal.signal` in a background thread."""
    if number != signal.SIGALRM:
        raise ValueError("signal only works in the main thread")
    move_if_possible()
    previous = _state.handler
    _state.handler = handler
    return previous


def use_real_signals() -> None:
    """Ends the emulation in a forked process, where the forking thread is the main thread."""
    if _state.in_background:
        _state.in_background = False
        if _state.handler is not None:
            signal.signal(signal.SIGALRM, _state.handler)


os.register_at_fork(after_in_child=use_real_signals)


def alarm(seconds: int) -> int:
    """Emulates `signal.alarm` in a background thread."""
    move_if_possible()
    return math.ceil(ring_in(seconds))


def setitimer(which: int, seconds: float, interval: float = 0.0) -> tuple[float, float]:
    """Emulates `signal.setitimer` in a background thread. The timer fires only once."""
    move_if_possible()
    return ring_in(seconds), 0.0


def ring_in(seconds: float) -> float:
    """Replaces this thread's alarm, and returns the seconds that the old one had left."""
    if _state.timer is not None:
        _state.timer.cancel()
    seconds_left = max(0.0, _state.deadline - time.monotonic())
    _state.deadline = time.monotonic() + seconds
    _state.timer = threading.Timer(seconds, ring, (threading.get_ident(), vars(_state)))
    _state.timer.daemon = True
    if seconds:
        _state.timer.start()
    return seconds_left


def ring(thread: int, state: dict[str, Any]) -> None:
    """Calls the SIGALRM handler in a thread's `State`, and raises its exception in that thread."""
    handler: Any = state.get("handler") or signal.getsignal(signal.SIGALRM)
    if handler is signal.SIG_IGN:
        return
    try:
        handler(signal.SIGALRM, None)
    except BaseException as error:
        # To raise an exception in another thread, Python accepts only a class, without arguments.
        # So create a subclass that has the error's arguments built in.
        def create(copy: BaseException, original: BaseException = error) -> None:
            copy.args = original.args
            vars(copy).update(vars(original))

        base = type(error)
        raise_in_thread(thread, type(base.__name__, (base, Alarm), {"__init__": create}))


def raise_in_thread(thread: int, error: type[BaseException]) -> None:
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(error))
