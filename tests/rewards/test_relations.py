"""A relation between numbers is an answer by its two sides, and not by being true."""

import random

import pytest

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.verdicts import verdict

REVERSED = {"=": "=", "<": ">", r"\le": r"\ge"}


def accepts(reference, answer):
    return verdict(reference, rf"\boxed{{{answer}}}") is Verdict.RIGHT


@pytest.mark.slow
@pytest.mark.parametrize("sign", REVERSED)
@pytest.mark.parametrize("form", ["#", "#, 2^2 = 4"])
def test_relations_of_numbers_need_equal_sides(form, sign):
    rng = random.Random(form + sign)
    for _ in range(3):
        a, b, shift = rng.sample(range(2, 20), 3)
        bound = a + b if sign == "=" else a + b + 1
        reference, respelled, swapped, shifted = (
            form.replace("#", relation)
            for relation in (
                f"{a} + {b} {sign} {bound}",
                f"{b} + {a} {sign} {bound}.0",
                f"{bound} {REVERSED[sign]} {a} + {b}",
                f"{a} + {b + shift} {sign} {bound + shift}",
            )
        )
        assert accepts(reference, respelled)
        assert accepts(reference, swapped)
        assert not accepts(reference, shifted)
