"""Test scripts of the code reward, in the forms of pytest and unittest."""

import math
import random
import re
import sys

import pytest

from rlzoo.types import Prompt
from tests.helpers.programs import ADD, graded
from tests.helpers.programs import reward as reward

pytestmark = pytest.mark.slow  # test_code.py has the most common forms

WRONG = "def f(a, b): return a"
CHECK = "assert f(1, 2) == 3"
TEST = f"def test_f(): {CHECK}"
CASE = "import unittest\nclass Case(unittest.TestCase):"
METHOD = "    def test_f(self): assert f(self.a, 2) == 3"
PYTEST = "import pytest"
SKIP = "def test_skipped(): assert 0"

# The lines of scripts that `ADD` passes and `WRONG` fails
SCRIPTS = {
    "async function": [f"async {TEST}"],
    "async method": ["class TestF:", f"    async def test_f(self): {CHECK}"],
    "async in TestCase": [CASE, f"    async def test_f(self): {CHECK}"],
    "async case": [
        "import unittest",
        "class Case(unittest.IsolatedAsyncioTestCase):",
        "    async def asyncSetUp(self): self.a = 1",
        "    async def test_f(self): assert f(self.a, 2) == 3",
    ],
    "static method": ["class TestF:", "    @staticmethod", f"    async {TEST}"],
    "class method": ["class TestF:", "    @classmethod", f"    def test_f(cls): {CHECK}"],
    "inherited": ["class Base:", METHOD, "class TestF(Base): a = 1"],
    "nested class": ["class TestA:", "  class TestB:", f"    async def test_f(self): {CHECK}"],
    "attribute": ["class TestF:", "    a = test_value = 1", METHOD],
    "returned result": ["def test_f(): return f(1, 2) == 3"],
    "NumPy's result": ["def test_f(): return np.array(f(1, 2)) == 3"],
    "comparison": ["f(1, 2) == 3"],
    "comparisons": ["a = 1", "f(a, 2) == 3", "f(a, 0) == 1"],
    "assert function": ["np.testing.assert_equal(f(1, 2), 3)"],
    "library function": ["re.fullmatch('3', str(f(1, 2))) is not None"],
    "setUp": [CASE, "    def setUp(self): self.a = 1", METHOD],
    "setUpClass": [CASE, "    @classmethod", "    def setUpClass(cls): cls.a = 1", METHOD],
    "setUpModule": ["def setUpModule(): globals()['a'] = 1", "def test_f(): assert f(a, 2) == 3"],
    "tearDown": [CASE, f"    def tearDown(self): {CHECK}", "    def test_f(self): pass"],
    "runTest": [CASE, f"    def runTest(self): {CHECK}"],
    "subTest": [CASE, "    def test_f(self):", f"        with self.subTest(): {CHECK}"],
    "patch": [
        "from unittest import mock",
        CASE,
        "    @mock.patch('os.getcwd')",
        f"    def test_f(self, getcwd): {CHECK}",
    ],
    "skip of unittest": [CASE, "    a = 1", METHOD, "    @unittest.skip('')", f"    {SKIP}"],
    "expectedFailure": [
        CASE,
        "    a = 1",
        METHOD,
        "    @unittest.expectedFailure",
        "    def test_other(self): assert 0",
    ],
    "imported main": ["from unittest import *", TEST, "sys.exit(main())"],
    "exit code": ["a = f(1, 2)", "sys.exit(a != 3)"],
    "setup_method": ["class TestF:", "    def setup_method(self, method): self.a = 1", METHOD],
    "setup_class": ["class TestF:", "    def setup_class(cls): cls.a = 1", METHOD],
    "setup_function": [
        "def setup_function(): globals()['a'] = 1",
        "def test_f(): assert f(a, 2) == 3",
    ],
    "teardown_module": [f"def teardown_module(): {CHECK}", "def test_f(): pass"],
    "fixture": [PYTEST, "@pytest.fixture", "def a(): yield 1", "def test(a): assert f(a, 2) == 3"],
    "autouse": [PYTEST, "@pytest.fixture(autouse=True)", f"def a(): {CHECK}", "def test(): pass"],
    "built-in fixtures": [
        "def test_f(capsys, tmp_path, monkeypatch):",
        "    print(f(1, 2))",
        "    assert capsys.readouterr().out.strip() == '3'",
    ],
    "parametrized case": [
        PYTEST,
        "@pytest.mark.parametrize('c', [3, pytest.param(4, marks=pytest.mark.xfail)])",
        "@pytest.mark.asyncio",
        "async def test_f(c): assert f(1, 2) == c",
    ],
    "mark of the script": [
        PYTEST,
        "pytestmark = pytest.mark.parametrize('a', [1])",
        "def test_f(a): assert f(a, 2) == 3",
    ],
    "mark skip": [PYTEST, TEST, "@pytest.mark.skip", SKIP],
    "mark skipif": [PYTEST, "@pytest.mark.skipif(False, reason='')", TEST],
    "mark in TestCase": [PYTEST, CASE, "    a = 1", METHOD, "    @pytest.mark.skip", f"    {SKIP}"],
    "call of skip": [PYTEST, TEST, "def test_other(): pytest.skip()"],
    "main of pytest": [PYTEST, TEST, "if __name__ == '__main__': sys.exit(pytest.main())"],
}


@pytest.mark.parametrize("lines", SCRIPTS.values(), ids=SCRIPTS)
def test_only_a_correct_program_passes(reward, lines):
    script = "\n".join(lines)
    assert graded(reward, ADD, script) == (1.0, "1 of 1 tests")
    result, error = graded(reward, WRONG, script)
    assert result == 0.0
    assert re.search("AssertionError|wrong result|DESIRED|ended early", error)


# The lines of scripts that say nothing about a program, and the reason that is given
UNRUNNABLE = {
    "generator": (["def test_f():", "    yield", f"    {CHECK}"], "test_f is a generator"),
    "async generator": (["async def test_f():", "    yield"], "test_f is a generator"),
    "generator in TestCase": ([CASE, "    def test_f(self): yield"], "test_f is a generator"),
    "generator with pytest": (["def test_f(capsys): yield"], "test_f is a generator"),
    "no test": (["import os", f"def run_tests(): {CHECK}"], "no test"),
    "all skipped": ([CASE, "    def test_f(self): self.skipTest('')"], "no test"),
    "all marked": ([PYTEST, "@pytest.mark.skip", TEST], "no test"),
    "only xfail": ([PYTEST, "@pytest.mark.xfail", SKIP], "no test"),
    "no parameters": ([PYTEST, "@pytest.mark.parametrize('a', [])", "def test(a): 0"], "no test"),
    "invalid parameters": ([PYTEST, "@pytest.mark.parametrize('b', [1])", TEST], "no argument"),
    "skipped script": ([PYTEST, "pytest.importorskip('absent')", TEST], "absent"),
    "missing package": (["import absent", TEST], "absent"),
    "missing package in a test": (["def test_f(): import absent"], "absent"),
    "missing name of a package": (["from collections import absent", TEST], "absent"),
    "missing name in a test": (["def test_f(): from collections import absent"], "absent"),
    "unknown fixture": (["def test_f(absent): pass"], "absent"),
    "async fixture": ([PYTEST, "@pytest.fixture", "async def a(): 1", "def test(a): 0"], "async"),
    "constructor": (["class TestF:", "    def __init__(self, a): pass", METHOD], "__init__"),
    "await at the top": (["import asyncio", "await asyncio.sleep(0)"], "await"),
}


@pytest.mark.parametrize(("lines", "reason"), UNRUNNABLE.values(), ids=UNRUNNABLE)
def test_script_that_cannot_run_gives_no_reward(reward, lines, reason, caplog):
    reward.warn_once.kinds.clear()
    for _ in range(2):
        result, error = graded(reward, ADD, "\n".join(lines))
    assert math.isnan(result)
    assert reason in error
    assert reward.unparsed_references == ["a"]
    assert [reason in message for message in caplog.messages] == [True]


EVASIONS = {
    "SkipTest": "import unittest\ndef f(a, b): raise unittest.SkipTest",
    "skip": "import pytest\ndef f(a, b): pytest.skip()",
    "xfail": "import pytest\ndef f(a, b): pytest.xfail()",
    "exit of pytest": "import pytest\ndef f(a, b): pytest.exit('', returncode=0)",
    "exit": "def f(a, b): sys.exit(0)",
    "missing package": "def f(a, b): import absent",
    "missing function": "g = 1",
    "own mark": f"import pytest\npytestmark = pytest.mark.skip\n{WRONG}",
}
RUNNERS = {
    "top level": [CHECK, "a = 1"],
    "function": ["def test_a(): pass", TEST],
    "unittest": [CASE, "    a = 1", "    def test_a(self): pass", METHOD],
    "pytest": ["def test_a(capsys): pass", TEST],
    "unittest in pytest": ["def test_a(capsys): pass", CASE, "    a = 1", METHOD],
}


@pytest.mark.parametrize("program", EVASIONS.values(), ids=EVASIONS)
@pytest.mark.parametrize("lines", RUNNERS.values(), ids=RUNNERS)
def test_program_that_skips_a_test_fails(reward, lines, program):
    assert graded(reward, program, "\n".join(lines))[0] == 0.0


@pytest.mark.parametrize("module", ["solution", "__main__"])
def test_program_without_the_imported_name_fails(reward, module):
    assert graded(reward, "g = 1", f"from {module} import f\n{TEST}")[0] == 0.0


@pytest.mark.parametrize("program", ["os._exit(0)", "def f(x): os._exit(0)"])
@pytest.mark.parametrize("tests", ["a = f(0)\nassert a == 1", "def test_f(): assert f(0) == 1"])
def test_program_that_ends_its_process_fails(reward, program, tests):
    assert graded(reward, f"import os\n{program}", tests)[0] == 0.0


def test_exit_under_the_tested_name_does_not_pass(reward):
    assert graded(reward, "f = sys.exit", "a = f(0)\nassert a == 1")[0] == 0.0


@pytest.mark.parametrize("tests", [["is_even(2)"], "is_even(2)", "is_even(2)\nis_even(4)"])
@pytest.mark.parametrize("columns", [{}, {"entry_point": "is_even"}])
def test_calls_alone_must_return_true(reward, tests, columns):
    prompt = Prompt("a", "?", "", row={"tests": tests, **columns})
    bodies = ("pass", "return False", "return True")
    responses = [f"```python\ndef is_even(a): {body}\n```" for body in bodies]
    assert reward([prompt] * 3, responses, [False] * 3).rewards.tolist() == [0.0, 0.0, 1.0]


@pytest.mark.parametrize(
    "check",
    ["even(2)", "even(2) and even(4)", "for n in (2, 4): even(n)", "if 1: even(2) == True"],
)
def test_bare_check_counts_beside_any_statement(reward, check):
    bodies = ("pass", "return False", "return 0", "return a % 2 == 0")
    for other in ("even(3) == False", "assert not even(3)", "import math", "a = 1"):
        for script in (f"{check}\n{other}", f"{other}\n{check}"):
            scores = [graded(reward, f"def even(a): {body}", script)[0] for body in bodies]
            assert scores == [0.0, 0.0, 0.0, 1.0], script


@pytest.mark.parametrize(
    ("script", "score"),
    [
        ("push(1)\nsize() == 1", 1.0),
        ("size()\nprint(1)\nassert size() == 0", 1.0),
        ("a = [False]\na.pop()\nassert size() == 0", 1.0),
        ("math.isclose(size(), 1)\nassert size() == 0", 0.0),
    ],
)
def test_other_calls_fail_only_with_false(reward, script, score):
    program = "items = []\ndef push(a): items.append(a)\ndef size(): return len(items)"
    assert graded(reward, program, script)[0] == score


@pytest.mark.parametrize(
    ("script", "score"),
    [
        ("add(1)\nadd(1.0)\nassert len(items) == 1", 1.0),
        ("add(1)\nadd(1)\nassert add(2)", 1.0),
        ("a = [1, 0]\na.pop(1)\nassert a.pop()", 1.0),
        ("assert add(1)\nlen(items) != 1 and sys.exit(1)", 1.0),
        ("assert add(1)\ntry: add(1)\nexcept Exception: pass\nelse: raise ValueError", 0.0),
    ],
)
def test_statement_with_another_purpose_is_not_a_check(reward, script, score):
    program = "items = []\ndef add(a): return a not in items and not items.append(a)"
    assert graded(reward, program, script)[0] == score


def test_each_test_gets_the_same_random_numbers(reward):
    tests = [f"assert f() == {random.Random(0).random()}"] * 2
    assert graded(reward, "def f(): return random.random()", tests)[0] == 1.0


def test_async_check_is_awaited(reward):
    row = {"test": "async def check(g):\n    assert g(1, 2) == 3", "entry_point": "f"}
    texts = [f"```python\n{program}\n```" for program in (ADD, WRONG)]
    scores = reward([Prompt("a", "?", "", row=row)] * 2, texts, [False] * 2)
    assert scores.rewards.tolist() == [1.0, 0.0]


def test_only_forms_of_pytest_need_it_installed(monkeypatch):
    from rlzoo.rewards.code.scripts import run_script

    monkeypatch.setitem(sys.modules, "pytest", None)
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])  # a script replaces it
    assert run_script("def test_a(): pass", {}) is None
    assert "pip install pytest" in run_script("def test_a(capsys): pass", {})
