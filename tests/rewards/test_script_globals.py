"""A test script has its own globals, which begin with the names of the program."""

import pytest

from tests.helpers.programs import graded
from tests.helpers.programs import reward as reward

TEST = "def test_f(): assert f() == 3"
USES_G = "def g(): return 3\ndef f(): return g()"
PASSING = {  # a program, and its script
    "import": ("from math import floor as g\ndef f(): return g(3.5)", f"import os as g\n{TEST}"),
    "helper": (USES_G, f"from solution import f\ndef g(): return 4\n{TEST}"),
    "variable": ("n = 3\ndef f(): return n", "for n in range(2): assert f() == 3"),
    "fixture": (USES_G, f"import pytest\n@pytest.fixture\ndef g(): return 4\n{TEST}"),
    "source": (USES_G, "import inspect\nassert 'return g()' in inspect.getsource(f)"),
    "source of a class": ("class A: a = 3", "import inspect\nassert '3' in inspect.getsource(A)"),
    **{
        f"patch of {module}": (
            USES_G,
            "from unittest.mock import patch\n"
            f"with patch('{module}.g', lambda: 4): assert f() == 4\nassert f() == 3",
        )
        for module in ("__main__", "solution")
    },
}


@pytest.mark.slow
@pytest.mark.parametrize(("program", "script"), PASSING.values(), ids=PASSING)
def test_correct_program_passes(reward, program, script):
    assert graded(reward, program, script) == (1.0, "1 of 1 tests")


def test_program_cannot_call_the_reference_of_the_script(reward):
    script = "def expected(): return 3\ndef test_f(): assert f() == expected()"
    assert graded(reward, "def f(): return expected()", script)[0] == 0.0
