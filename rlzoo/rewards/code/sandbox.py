"""Runs generated programs against their tests in a sandbox (docs/code_rewards.md).

The programs are executed by `runner.py`.

This module is the grader of a `rlzoo.rewards.pool.WorkerPool`. Expected outputs stay in the worker
process, so that a program cannot read them. Only values that are part of a test's code, as in a
test script, reach the program's process.
"""

import json
import math
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from decimal import Decimal
from multiprocessing import Pipe
from typing import NamedTuple

from rlzoo.rewards.code.isolation import Limits
from rlzoo.rewards.code.runner import ERROR_CHARS, UNRUNNABLE, Outcome
from rlzoo.rewards.worker import MAX_SLOWDOWN
from rlzoo.utils.signals import STOP_SIGNALS, take_stop_signals

# These libraries start a thread for each core on import, which would exceed a program's limit on
# threads.
THREADS = ("OPENBLAS", "OMP", "MKL", "BLIS", "NUMEXPR", "NUMBA", "RAYON")
ENVIRONMENT = {
    **{f"{name}_NUM_THREADS": "1" for name in THREADS},
    "POLARS_MAX_THREADS": "1",
    # Otherwise malloc would reserve 64 MiB for each thread.
    "MALLOC_ARENA_MAX": "1",
    "PYTHONINTMAXSTRDIGITS": "0",
}


# All tests of a program together may take this many times the time limit of a single test.
MAX_RUNS = 10
# Matches a printed number. Digits with leading zeros, such as a string of bits, are text.
NUMBER = re.compile(r"[-+]?(?!0\d)[\d.]+(?:[eE][-+]?\d+)?")


class Test(NamedTuple):
    """One test of a program."""

    stdin: str
    # Python code that runs after the program. With None, the test checks what the program prints.
    call: str | None
    # The expected output, or the expected value of `call` as serialized by `canonical`.
    expected: str
    # Whether the expected value comes from JSON, so that tuples must be compared as lists and keys
    # as strings; see `rlzoo.rewards.code.runner.canonical`.
    from_json: bool = False
    # Whether the dataset may have wrapped the expected value in a list, such as `[3]` for 3. APPS
    # and TACO do this for some tests.
    may_be_listed: bool = False
    is_script: bool = False  # whether `call` is a test script, not an expression


class Sandbox:
    """Starts the runner process (`runner.py`) in its namespaces, and sends programs to it.

    Raises:
        OSError: the machine does not allow new namespaces.
    """

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.connection, remote = Pipe()
        command = [sys.executable, "-P", "-m", "rlzoo.rewards.code.runner"]
        self.process = subprocess.Popen(
            [*command, str(remote.fileno()), json.dumps(limits)],
            pass_fds=[remote.fileno()],
            env=os.environ | ENVIRONMENT,
        )
        remote.close()
        try:
            problem = self.connection.recv_bytes().decode()
        except EOFError:
            problem = "the process ended"
        if problem:
            self.close()
            raise OSError(problem)

    def run(self, program: str, test: Test) -> Outcome:
        output_kb = max(self.limits.output_kb, len(test.expected) // 256)
        job = (program, test.stdin, test.call, test.from_json, output_kb, test.is_script)
        self.connection.send(job)
        if not self.connection.poll(MAX_SLOWDOWN * (self.limits.seconds + 5)):
            raise TimeoutError("The runner of programs does not answer.")
        return Outcome(*json.loads(self.connection.recv_bytes()))

    def close(self) -> None:
        self.connection.close()
        self.process.kill()
        self.process.wait()


sandboxes: list[Sandbox] = []  # holds this worker's sandbox, once it has been started


def start() -> str | None:
    """Does nothing: `WorkerPool` calls this setup hook, but the sandbox needs no setup."""
    return None


def check(limits: Limits) -> str:
    """Returns why this machine cannot isolate programs, or an empty string if it can."""
    try:
        Sandbox(limits).close()
    except OSError as error:
        return str(error)
    return ""


def grade(
    program: str | None, tests: Sequence[Test] | None, limits: Limits, all_tests: bool = False
) -> bytes:
    """Runs a program's tests, and returns the number passed and the first error, as JSON.

    If `program` is None, it returns the result of `check` instead. The number is None if a test
    cannot be run, for a reason that has nothing to do with the program.

    Args:
        tests: the tests to run. With None, the program runs once, and its output replaces the
            number.
        all_tests: whether to continue after a failed test.
    """
    if program is None:
        return check(limits).encode()
    if tests is None:
        outcome = run(program, Test("", None, ""), limits)
        error = "" if outcome.ended else outcome.error or "The program ended early."
        return json.dumps([outcome.output, error]).encode()
    num_passed = 0
    error = ""
    total_seconds = 0.0
    for number, test in enumerate(tests, 1):
        outcome = run(program, test, limits)
        total_seconds += outcome.seconds
        if timeout := time_error(number, outcome.seconds, total_seconds, limits):
            error = error or timeout
            break  # After a timeout, all remaining tests count as failed.
        if outcome.ended and is_expected(outcome.output, test):
            num_passed += 1
            continue
        if outcome.ended and test.is_script and outcome.output.startswith(UNRUNNABLE):
            problem = f"test {number} {outcome.output[: len(UNRUNNABLE) + ERROR_CHARS]}"
            return json.dumps([None, problem]).encode()
        # A program that exits with `os._exit` can end without an error before the result of
        # `test.call` is written.
        has_result = outcome.ended and (test.call is None or outcome.output)
        problem = "wrong result" if has_result else outcome.error or "the program ended early"
        error = error or f"test {number}: {problem}"
        if not all_tests:
            break
    return json.dumps([num_passed, error]).encode()


def time_error(number: int, seconds: float, total_seconds: float, limits: Limits) -> str | None:
    """Returns an error message if this test, or all tests so far together, took too long."""
    if seconds >= limits.seconds:
        return f"test {number}: over the limit of {limits.seconds:g} seconds"
    if total_seconds > MAX_RUNS * limits.seconds:
        return f"all tests: over the limit of {MAX_RUNS * limits.seconds:g} seconds"
    return None


def run(program: str, test: Test, limits: Limits) -> Outcome:
    """Runs a program on one test in this worker's sandbox.

    The test is repeated once if a stop signal to all processes of the job may have ended the
    program or one of its children.
    """
    outcome = run_once(program, test, limits)
    is_killed = any(outcome.error == number.name for number in STOP_SIGNALS)
    # Repeat the test if this worker received a stop signal, such as SIGTERM. Also repeat it if such
    # a signal killed the program, because the worker may not have received the signal yet.
    if take_stop_signals() or is_killed:
        return run_once(program, test, limits)
    return outcome


def run_once(program: str, test: Test, limits: Limits) -> Outcome:
    if not sandboxes:
        sandboxes.append(Sandbox(limits))
    outcome = sandboxes[0].run(program, test)
    if not outcome.is_clean:
        sandboxes.pop().close()
    return outcome


def is_expected(output: str, test: Test) -> bool:
    """Returns whether a program's output passes a test.

    Printed text is compared word by word, and numbers by their value. If the expected number has
    decimals, the tolerance is 1e-6.
    """
    if test.call is not None:
        is_listed = test.may_be_listed and bool(output) and f"[{output}]" == test.expected
        return output == test.expected or is_listed
    words = output.split()
    expected = test.expected.split()
    return len(words) == len(expected) and all(
        a == b or is_close(a, b) for a, b in zip(words, expected, strict=True)
    )


def is_close(word: str, expected: str) -> bool:
    if not (NUMBER.fullmatch(word) and NUMBER.fullmatch(expected)):
        return False
    try:
        if expected.lstrip("+-").isdecimal():
            return Decimal(word) == int(expected)
        value = float(expected)
        return math.isfinite(value) and math.isclose(float(word), value, rel_tol=1e-6, abs_tol=1e-6)
    except ArithmeticError, ValueError:
        return False
