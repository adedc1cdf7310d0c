"""`environment=python`: programs of the policy run isolated and at the same time."""

import ast
from concurrent.futures import ThreadPoolExecutor

import pytest

from rlzoo.environments.chat import Call
from rlzoo.environments.interpreter import PythonInterpreter

pytestmark = pytest.mark.linux


@pytest.fixture(scope="module")
def interpreter():
    environment = PythonInterpreter(seconds=1.0, threads=4)
    yield environment
    environment.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "code, result",
    [
        ("print(557 + 583)", "1140"),
        ("a = 557\na + 583", "1140"),
        ("def f(n):\n    return n and n + f(n - 1)\n[f(3), 'x']", "[6, 'x']"),
        ("run = last = x = 1", "The program printed nothing."),
        ("def eval(x):\n    return 2 * x\nrepr = globals = 3\neval(repr)", "6"),
        ("print(1)\nprint(y)", "1\nNameError: name 'y' is not defined"),
        ("x = (", "SyntaxError: '(' was never closed (program.py, line 1)"),
        ("while True: pass", "over the limit of 1 seconds"),
        (
            "open('/etc/x')",
            "FileNotFoundError: [Errno 2] No such file or directory: '/etc/x'",
        ),
    ],
)
def test_a_program_returns_what_it_prints_or_its_error(interpreter, code, result):
    call = Call("python", {"code": code})
    assert interpreter.run_tool(interpreter.tools, call).text == result


def test_programs_run_at_the_same_time_and_get_their_own_results(interpreter):
    def run(number: int) -> tuple[int, float, float]:
        code = f"import time; start = time.time(); time.sleep(0.2); {number}, start, time.time()"
        return ast.literal_eval(interpreter.python(code))

    with ThreadPoolExecutor(4) as threads:
        numbers, starts, ends = zip(*threads.map(run, range(12)), strict=True)
    assert numbers == tuple(range(12))
    assert any(start < end for start, end in zip(sorted(starts)[1:], sorted(ends), strict=False))
