"""Equations and inequalities are compared by the values that they state."""

import itertools
import random

import pytest

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.verdicts import verdict

REVERSED = {"=": "=", "<": ">", r"\le": r"\ge", r"\ne": r"\ne"}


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
@pytest.mark.parametrize("sign", REVERSED)
def test_sides_can_be_swapped(sign):
    for left, right in [("x", "2"), ("a", "b"), ("2x + 1", "y")]:
        reference = f"{left} {sign} {right}"
        assert accepts(reference, f"{right} {REVERSED[sign]} {left}")
        assert not accepts(reference, f"{right} + 1 {REVERSED[sign]} {left}")


@pytest.mark.slow
@pytest.mark.parametrize(
    "form",
    [
        "(#, 2)",
        "P = (#, 2)",
        "P = (3, #, 2)",
        "(x, y) = (2, #)",
        "(#, 2), (3, 4)",
        r"S = \{2, #\}",
        r"A = \begin{pmatrix} # & 2 \end{pmatrix}",
    ],
)
def test_items_are_compared_by_value(form):
    for items in [(r"\frac12", "0.5", "1"), ("a^2+a", "a(a+1)", "a"), ("2i", "(1+i)^2", "-2i")]:
        reference, respelled, wrong = (form.replace("#", item) for item in items)
        assert accepts(reference, respelled)
        assert not accepts(reference, wrong)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["x", "x_1", "e", "I", r"\theta"])
def test_named_value_is_rounded_as_a_bare_one(name):
    for value, decimal in [(r"\frac13", 1 / 3), (r"\sqrt{2}", 2**0.5), (r"\frac{22}{7}", 22 / 7)]:
        assert accepts(f"{name} = {value}", f"{name} = {decimal:.6f}")
        assert not accepts(f"{name} = {value}", f"{name} = {decimal:.4f}")


@pytest.mark.slow
@pytest.mark.parametrize("names", ["xy", "ab", "xyz", "ij", "ijk", "de", "IV"])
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
        assert accepts(in_order, ", ".join(equations[::-1]))
        assert not accepts(reverse, ", ".join(equations))
        roots = ", ".join(f"x_{i} = {value}" for i, value in enumerate(values, 1))
        assert accepts(roots, reverse)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "suffix"),
    [("mn", ""), ("ij", ""), ("kb", ""), ("kb", r"\%"), ("zw", "i"), ("zxy", ""), ("zxy", "i")],
)
def test_names_in_a_tuple_decide_its_order(names, suffix):
    rng = random.Random(names)
    values = {
        name: f"{n}{suffix}" for name, n in zip(names, rng.sample(range(2, 9), 3), strict=False)
    }
    reference = ", ".join(f"{name} = {value}" for name, value in values.items())
    assert accepts(reference, f"({', '.join(values.values())})")
    as_tuple = f"({', '.join(values)}) = ({', '.join(values.values())})"
    orders = [*itertools.permutations(names)]
    for left, right in [(x, y) for x in rng.sample(orders, 2) for y in (x, x[::-1])]:
        answer = f"({', '.join(left)}) = ({', '.join(values[name] for name in right)})"
        assert accepts(reference, answer) == (left == right)
        assert accepts(answer, reference) == (left == right)
        assert accepts(as_tuple, answer) == (left == right)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "right", "wrong"),
    [
        ("x = 2, y = 1", "(y = 1, x = 2)", "(y = 2, x = 1)"),
        (r"D = [\frac12, 2)", "D = [0.5, 2)", "D = (0.5, 2)"),
        (r"S = \{\frac12, 2\}", r"S = \{2, 0.5\}", "S = (0.5, 2)"),
        (r"x = \infty", r"x = +\infty", r"x = -\infty"),
    ],
)
def test_unusual_names_and_values(reference, right, wrong):
    assert accepts(reference, right)
    assert not accepts(reference, wrong)
