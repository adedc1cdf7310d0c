"""Equations and inequalities are compared by the values that they state."""

import itertools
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


@pytest.mark.slow
@pytest.mark.parametrize("name", ["x", "x_1", "e", "I", r"\theta"])
def test_named_value_is_rounded_as_a_bare_one(name):
    for value, decimal in [(r"\frac13", 1 / 3), (r"\sqrt{2}", 2**0.5), (r"\frac{22}{7}", 22 / 7)]:
        assert accepts(f"{name} = {value}", f"{name} = {decimal:.6f}")
        assert not accepts(f"{name} = {value}", f"{name} = {decimal:.4f}")


@pytest.mark.slow
@pytest.mark.parametrize("names", ["xy", "ab", "xyz"])
def test_tuple_gives_the_values_of_several_unknowns_in_order(names):
    rng = random.Random(names)
    for _ in range(4):
        values = [*map(str, rng.sample(range(-9, 10), len(names)))]
        equations = [f"{name} = {value}" for name, value in zip(names, values, strict=True)]
        in_order = f"({', '.join(values)})"
        reverse = f"({', '.join(values[::-1])})"
        assert accepts(", ".join(equations), in_order)
        assert not accepts(", ".join(equations), reverse)
        # Unknowns that are not in alphabetical order leave both orders open.
        assert accepts(", ".join(equations[::-1]), in_order)
        assert accepts(", ".join(equations[::-1]), reverse)
        roots = ", ".join(f"x_{i} = {value}" for i, value in enumerate(values, 1))
        assert accepts(roots, reverse)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "suffix"), [("mn", ""), ("kb", ""), ("kb", r"\%"), ("zxy", ""), ("zxy", "i")]
)
def test_names_in_a_tuple_decide_its_order(names, suffix):
    rng = random.Random(names)
    values = {
        name: f"{n}{suffix}" for name, n in zip(names, rng.sample(range(2, 9), 3), strict=False)
    }
    reference = ", ".join(f"{name} = {value}" for name, value in values.items())
    assert accepts(reference, f"({', '.join(values.values())})")
    for left, right in itertools.product(itertools.permutations(names), repeat=2):
        answer = f"({', '.join(left)}) = ({', '.join(values[name] for name in right)})"
        assert accepts(reference, answer) == (left == right)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "right", "wrong"),
    [
        ("x = 2, y = 1", "(y = 1, x = 2)", "(y = 2, x = 1)"),
        (r"x = \infty", r"x = +\infty", r"x = -\infty"),
    ],
)
def test_unusual_names_and_values(reference, right, wrong):
    assert accepts(reference, right)
    assert not accepts(reference, wrong)
