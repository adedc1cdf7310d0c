"""What the threads of rewards and tools replace in `random` and `signal` is put back."""

import multiprocessing
import random
import signal
import threading
import time

import pytest

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.rewards.threads import in_background, replacements


def functions() -> list[dict]:
    return [dict(vars(owner)) for owner in (random, random._inst, signal)]


@pytest.fixture
def originals() -> list[dict]:
    replacements.restore()  # other tests have abandoned calls
    return functions()


def test_functions_are_replaced_until_the_last_call_ends(originals):
    begun, release = threading.Event(), threading.Event()

    def draw() -> float:
        begun.set()
        release.wait()
        return random.random()

    slow = in_background(draw, "slow", random.Random(1))
    begun.wait()
    with pytest.raises(ZeroDivisionError):
        in_background(lambda: 1 / 0, "fast").result()
    release.set()
    assert slow.result() == random.Random(1).random()
    assert functions() == originals


def test_end_of_a_run_restores_them_beside_an_abandoned_call(originals):
    begun, release = threading.Event(), threading.Event()
    hanging = in_background(lambda: begun.set() or release.wait(), "hanging")
    begun.wait()
    assert functions() != originals
    as_reward(lambda completions: []).close()
    assert functions() == originals
    release.set()
    hanging.result()
    assert functions() == originals


class Late(Exception):
    def __init__(self) -> None:
        super().__init__("too late")


def raise_late(*_):
    raise Late


@pytest.mark.parametrize("place", ["at import", "before the alarm", "after the alarm"])
def test_alarm_calls_the_handler_wherever_it_was_installed(place):
    def call() -> None:
        if place == "before the alarm":
            signal.signal(signal.SIGALRM, raise_late)
        signal.setitimer(signal.ITIMER_REAL, 0.2 if place == "after the alarm" else 0.01)
        if place == "after the alarm":
            signal.signal(signal.SIGALRM, raise_late)
        for _ in range(500):
            time.sleep(0.01)

    previous = signal.signal(signal.SIGALRM, raise_late if place == "at import" else signal.SIG_DFL)
    try:
        with pytest.raises(Late, match="too late"):
            in_background(call, "alarm").result()
    finally:
        signal.signal(signal.SIGALRM, previous)


def test_alarm_ends_with_its_call():
    before = {*threading.enumerate()}
    in_background(lambda: signal.alarm(600), "alarm").result()
    timers = [x for x in {*threading.enumerate()} - before if isinstance(x, threading.Timer)]
    assert all(timer.finished.is_set() for timer in timers)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_process_that_a_reward_forks_has_real_signals():
    def child():
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        time.sleep(5)

    def on_alarm(*arguments):
        raise SystemExit(7)

    def reward():
        signal.signal(signal.SIGALRM, on_alarm)
        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        process.join()
        return process.exitcode

    assert in_background(reward, "test").result() == 7


def test_alarms_return_the_time_that_was_left():
    def reward():
        assert signal.setitimer(signal.ITIMER_REAL, 100) == (0, 0)
        assert 50 < signal.alarm(0) <= 100
        assert signal.alarm(0) == 0

    in_background(reward, "test").result()


def test_ignored_alarm_raises_nothing():
    def reward():
        signal.signal(signal.SIGALRM, signal.SIG_IGN)
        signal.setitimer(signal.ITIMER_REAL, 0.001)
        time.sleep(0.05)

    assert in_background(reward, "test").exception() is None
