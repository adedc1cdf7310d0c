"""No response can freeze a run: own alarms, `seconds` and the watchdog."""

import asyncio
import os
import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from signal import signal as install_handler

import pytest
import torch

from rlzoo.rewards.calling import Part
from rlzoo.rewards.concurrency import in_main_thread
from rlzoo.rewards.main_thread import wait_for_thread
from rlzoo.rewards.threads import in_background
from rlzoo.rewards.weighted import MAX_TIMEOUTS, WeightedReward
from rlzoo.types import Prompt
from tests.helpers import toy_runs
from tests.helpers.forked import Program

PROMPTS = [Prompt(f"p{i}", "?", "8") for i in range(6)]
HUGE = "7^777777777"


def power(text):
    base, exponent = map(int, text.split("^"))
    return base**exponent


def ring(*_):
    raise TimeoutError


def with_alarm(text, install=None):
    """Returns 1 if the power is 8, and gives up on one that takes too long."""
    previous = (install or signal.signal)(signal.SIGALRM, ring)
    signal.setitimer(signal.ITIMER_REAL, 0.05 if text == HUGE else 60)
    try:
        return float(power(text) == 8)
    except TimeoutError:
        return 0.0
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, previous)


def only_in_main_thread(text):
    if threading.current_thread() is threading.main_thread():
        return with_alarm(text)
    return float(power(text) == 8)


def catching_everything(text):
    with suppress(BaseException):
        return with_alarm(text)
    return 0.0


def single(function, **settings):
    return WeightedReward({"check": Part(function, **settings)}, verdict="check")


def score(reward, texts):
    return reward(PROMPTS[: len(texts)], texts, [False] * len(texts)).rewards.tolist()


def in_scoring_thread(call):
    future = in_background(call, "test-step")
    wait_for_thread(future)
    return future.result()


def directly(call):
    return call()


THREADS = pytest.mark.parametrize("run", [directly, in_scoring_thread])
IMPORTED_BY_NAME = partial(with_alarm, install=install_handler)


@pytest.mark.slow
@THREADS
@pytest.mark.parametrize(
    "grade", [with_alarm, only_in_main_thread, catching_everything, IMPORTED_BY_NAME]
)
def test_own_alarm_ends_a_huge_power(run, grade):
    reward = single(lambda solution_str: grade(solution_str), seconds=5)
    assert run(partial(score, reward, ["2^3", HUGE, "8^1"])) == [1, 0, 1]


@pytest.mark.slow
@THREADS
def test_uncaught_alarm_costs_only_its_response_the_score(run):
    def check(solution_str):
        signal.signal(signal.SIGALRM, ring)
        signal.setitimer(signal.ITIMER_REAL, 0.05 if solution_str == HUGE else 60)
        return float(power(solution_str) == 8)

    previous = signal.getsignal(signal.SIGALRM)
    try:
        assert run(partial(score, single(check), ["2^3", HUGE, "8^1"])) == [1, 0, 1]
    finally:
        signal.signal(signal.SIGALRM, previous)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {},
        pytest.param(
            {"pipeline": "one_step", "engine": "transformers_process"}, marks=pytest.mark.heavy
        ),
        {"max_staleness": 1},
    ],
    ids=["synchronous", "one_step", "asynchronous"],
)
def test_run_continues_after_a_huge_power(tmp_path, settings):
    def compare(completions, log_extra, **_):
        powers = [HUGE if i == 1 else "2^3" for i in range(len(completions))]
        log_extra("power", powers)
        return [*map(only_in_main_thread, powers)]

    compare.by_response = True
    rollouts = toy_runs.train(tmp_path, 2, reward=compare, **settings).rollouts
    assert len(rollouts) == 16
    scored = zip(rollouts["extra/power"], rollouts["reward"], strict=True)
    assert set(scored) == {(HUGE, 0), ("2^3", 1)}


@pytest.mark.slow
def test_math_verify_gives_up_on_a_huge_power():
    from math_verify import parse, verify

    def accuracy(completions):
        """Like TRL's `accuracy_reward`, it has time limits only in the main thread."""
        seconds = 1 if threading.current_thread() is threading.main_thread() else None
        answers = [parse(text, parsing_timeout=seconds and 60) for text in completions]
        return [float(verify(answers[0], x, timeout_seconds=seconds)) for x in answers]

    texts = [r"\boxed{8}", r"\boxed{3^{3^{100}}}", r"\boxed{8}"]
    assert in_scoring_thread(partial(score, single(accuracy, seconds=60), texts)) == [1, 0, 1]


def test_reward_without_alarm_stays_in_the_background():
    reward = single(lambda solution_str: float(in_main_thread()))
    assert in_scoring_thread(partial(score, reward, ["a"])) == [0]


def test_users_thread_needs_no_help_from_the_main_thread():
    reward = single(lambda solution_str: with_alarm(solution_str))
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(score, reward, ["2^3"]).result(60) == [1]


def ignores_interruption():
    with suppress(BaseException):
        time.sleep(30)


@pytest.mark.slow
@pytest.mark.parametrize(
    "slow",
    [
        partial(power, HUGE),
        partial(re.match, "(a+)+$", "a" * 99 + "b"),
        partial(time.sleep, 30),
        partial(asyncio.sleep, 30),
        ignores_interruption,
    ],
    ids=["power", "pattern", "sleep", "coroutine", "bare except"],
)
def test_seconds_ends_a_call_whose_alarm_is_off(slow, caplog):
    def check(completions):
        signal.alarm(0)
        return slow() or [1.0]

    assert in_scoring_thread(partial(score, single(check, seconds=0.05), ["a"])) == [0]
    assert "check did not return within 0.05 s (reward.parts.check.seconds)" in caplog.text


@pytest.mark.slow
def test_late_call_in_a_thread_stops_computing():
    has_ended = threading.Event()

    def spin(completions):
        try:
            while True:
                pass
        finally:
            has_ended.set()

    assert in_scoring_thread(partial(score, single(spin, seconds=0.05), ["a"])) == [0]
    assert has_ended.wait(60)


@pytest.mark.slow
@THREADS
def test_reward_is_called_again_after_timeouts(run):
    is_down = True
    calls = []
    release = threading.Event()

    def remote(completions):
        calls.append(completions)
        if is_down:
            release.wait(60)
        return [1.0]

    reward = single(remote, seconds=0.1, by_group=True)
    assert run(partial(score, reward, ["a"] * 6)) == [0] * 6
    assert len(calls) == MAX_TIMEOUTS
    is_down = False
    reward.parts["check"].seconds = 60
    assert run(partial(score, reward, ["a"] * 6)) == [1] * 6
    release.set()


def test_alarm_does_not_outlive_its_call():
    score(single(lambda solution_str: signal.alarm(600)), ["a"])
    assert signal.alarm(0) == 0


@pytest.mark.parametrize("error", [SystemExit, RuntimeError])
def test_programs_signal_handler_is_no_failure_of_the_reward(error):
    def stop(number, frame):
        raise error

    previous = signal.signal(signal.SIGUSR1, stop)
    try:
        with pytest.raises(error):
            score(single(lambda solution_str: signal.raise_signal(signal.SIGUSR1)), ["a"])
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_reward_can_start_an_event_loop_in_a_notebook():
    async def cell():
        return score(single(lambda solution_str: asyncio.run(asyncio.sleep(0, 1.0))), ["a"])

    assert asyncio.run(cell()) == [1]


def test_torch_modes_of_the_trainer_do_not_reach_the_reward():
    def has_modes(solution_str):
        return 1.0 + torch.is_autocast_enabled("cpu") + torch.is_inference_mode_enabled()

    with torch.inference_mode(), torch.autocast("cpu"):
        assert score(single(has_modes), ["a"]) == [1]


FROZEN = '''
from rlzoo.environments.tools import ToolRunner
from rlzoo.rewards import watchdog
from rlzoo.rewards.calling import Part
from rlzoo.rewards.threads import in_background

def calculate(exponent: int) -> int:
    """Computes a power of 7.

    Args:
        exponent: The exponent.
    """
    return 7**exponent

def compare(prompts, texts, truncated):
    return [calculate(777777777) == 8]

watchdog.MIN_GRACE_SECONDS = 0
'''
FROZEN_CALLS = {
    "tool calculate": (
        'ToolRunner(tools=[calculate], seconds=0.2).call(calculate, {"exponent": 777777777}, 0)'
    ),
    "reward __main__.compare": (
        'in_background(lambda: Part(compare, seconds=0.2).call([[]] * 3, {}), "step").result()'
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FROZEN_CALLS)
def test_watchdog_ends_a_frozen_run_and_names_the_function(tmp_path, name):
    script = tmp_path / "frozen.py"
    script.write_text(FROZEN + FROZEN_CALLS[name])
    program = Program(str(script), [], tmp_path / "output")
    try:
        assert program.wait(120) == -signal.SIGKILL
    finally:
        program.send_signal(signal.SIGKILL)
    assert f"The {name} did not return within 0.2 s" in (tmp_path / "output").read_text()


WATCHED = """
import os, signal
from rlzoo.rewards import watchdog as module
module.MIN_GRACE_SECONDS = 0
watchdog = module.watchdog
with watchdog.watching("The first call", 0.3):
    os.kill(os.getpid(), signal.SIGSTOP)
with watchdog.watching("The long call", 60), watchdog.watching("The delayed call", 0.01):
    os.read(0, 1)
"""


@pytest.mark.slow
def test_watchdog_spares_a_suspended_or_working_process():
    command = [sys.executable, "-c", WATCHED]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        os.waitpid(process.pid, os.WUNTRACED)
        time.sleep(1)
        process.send_signal(signal.SIGCONT)
        time.sleep(0.5)
    assert process.returncode == 0
