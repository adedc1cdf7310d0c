"""Equations and inequalities are compared by the values that they state."""

import itertools
import random

import pytest

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math import relations
from rlzoo.rewards.math.verdicts import verdict

pytestmark = pytest.mark.slow

REVERSED = {"=": "=", "<": ">", r"\le": r"\ge", r"\ne": r"\ne"}


def accepts(reference, answer):
    return verdict(reference, rf"\boxed{{{answer}}}") is Verdict.RIGHT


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


@pytest.mark.parametrize("sign", REVERSED)
def test_sides_can_be_swapped(sign):
    for left, right in [("x", "2"), ("a", "b"), ("2x + 1", "y")]:
        reference = f"{left} {sign} {right}"
        assert accepts(reference, f"{right} {REVERSED[sign]} {left}")
        assert not accepts(reference, f"{right} + 1 {REVERSED[sign]} {left}")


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


@pytest.mark.parametrize("name", ["x", "x_1", "e", "I", r"\theta"])
def test_named_value_is_rounded_as_a_bare_one(name):
    for value, decimal in [(r"\frac13", 1 / 3), (r"\sqrt{2}", 2**0.5), (r"\frac{22}{7}", 22 / 7)]:
        assert accepts(f"{name} = {value}", f"{name} = {decimal:.6f}")
        assert not accepts(f"{name} = {value}", f"{name} = {decimal:.4f}")


@pytest.mark.parametrize("names", ["xy", "ab", "xyz", "ij", "ijk", "de", "HI"])
def test_tuple_gives_the_values_of_several_unknowns_in_order(names):
    rng = random.Random(names)
    for _ in range(4):
        values = [*map(str, rng.sample(range(-9, 10), len(names)))]
        equations = [f"{name} = {value}" for name, value in zip(names, values, strict=True)]
        in_order = f"({', '.join(values)})"
        reverse = f"({', '.join(values[::-1])})"
        assert accepts(", ".join(equations), in_order)
        assert not accepts(", ".join(equations), reverse)
        # Consecutive letters that are not in alphabetical order leave both orders open.
        assert accepts(", ".join(equations[::-1]), in_order)
        assert accepts(", ".join(equations[::-1]), reverse)
        assert accepts(in_order, ", ".join(equations[::-1]))
        assert not accepts(reverse, ", ".join(equations))
        roots = ", ".join(f"x_{i} = {value}" for i, value in enumerate(values, 1))
        assert accepts(roots, reverse)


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


@pytest.mark.parametrize(
    ("reference", "right", "wrong"),
    [
        ("x = 2, y = 1", "(y = 1, x = 2)", "(y = 2, x = 1)"),
        ("(3, 1)", "k = 3, b = 1", "k = 1, b = 3"),
        ("d = 2, a_1 = 1", "(1, 2)", "(1, 3)"),
        ("y = 0.72x", r"y = 0.8 \times 0.9x", "y = 0.7x"),
        ("y = x, x = 1, y = -x, x = -1", "x = -1, y = x, x = 1, y = -x", "y = x, x = 1"),
        ("a_1=1, v_1=2, a_2=3, v_2=4", "a_1=1, v_2=4, a_2=3, v_1=2", "a_1=3, v_1=4, a_2=1, v_2=2"),
        ("x = 1, y = 2", r"(x, y) \in (1, 2)", r"(x, y) \in (2, 1)"),
        (r"x^2 \le 0", r"\{0\}", r"\{1\}"),
        (r"x \ne \infty", r"x \ne +\infty", r"x \ne -\infty"),
        (r"D = [\frac12, 2)", "D = [0.5, 2)", "D = (0.5, 2)"),
        (r"S = \{\frac12, 2\}", r"S = \{2, 0.5\}", "S = (0.5, 2)"),
        (r"x = \infty", r"x = +\infty", r"x = -\infty"),
    ],
)
def test_unusual_names_and_values(reference, right, wrong):
    assert accepts(reference, right)
    assert not accepts(reference, wrong)


def spellings_of_solutions(solutions):
    pairs = [f"({x}, {y})" for x, y in solutions]
    equations = [f"x = {x}, y = {y}" for x, y in solutions]
    return [
        ", ".join(pairs),
        f"(x, y) = {', '.join(pairs)}",
        r" \text{ or } ".join(f"(x, y) = {pair}" for pair in pairs),
        r" \text{ or } ".join(equations),
        "; ".join(equations),
        ", ".join(f"y_{i} = {y}, x_{i} = {x}" for i, (x, y) in enumerate(solutions, 1)),
    ]


def test_solutions_of_a_system_keep_their_pairs():
    rng = random.Random(0)
    a, b, c, d = rng.sample(range(-9, 10), 4)
    references = spellings_of_solutions([(a, b), (c, d)])
    right = spellings_of_solutions([(c, d), (a, b)])
    wrong = spellings_of_solutions([(a, d), (c, b)])
    # Two answers with indices are compared by their names, so no reference answer has any.
    for reference in references[:-1]:
        for spelling in rng.sample(range(len(references)), 4):
            assert accepts(reference, right[spelling])
            assert not accepts(reference, wrong[spelling])


@pytest.mark.parametrize(
    ("inequality", "interval", "ends"),
    [
        ("-1 < x < 3", "(-1, 3)", "-1, 3"),
        ("-2 < x < 2", "(-2, 2)", r"x = \pm 2"),
        (r"-2 \le x \le 7", "[-2, 7]", "x = -2, x = 7"),
        (r"x < 1 \text{ or } x > 2", r"(-\infty, 1) \cup (2, \infty)", r"\{1, 2\}"),
    ],
)
def test_range_is_not_its_ends(inequality, interval, ends):
    membership = rf"x \in {interval}"
    assert not accepts(membership, inequality.replace("x ", "y "))
    for one, other in itertools.permutations([inequality, membership]):
        assert accepts(one, other)
        assert not accepts(one, ends)
        assert not accepts(ends, one)


def test_complex_roots_are_no_interval():
    for reference, answer in itertools.permutations(["(1, 2)", "x = 1+i, x = 1-i"]):
        assert verdict(reference, rf"\boxed{{{answer}}}") is Verdict.WRONG


def test_equations_that_are_solved_for_a_name_are_not_solved_again(monkeypatch):
    calls = []
    monkeypatch.setattr(relations, "sympy_solve_and_compare", lambda *x: calls.append(x))
    assert not accepts(r"(x, y) = (t - \sin t, 1)", r"(x, y) = (t + \sin t, 1)")
    assert not calls


def test_arguments_of_a_fraction_need_no_braces():
    for top, bottom in itertools.permutations([r"\pi", "3", "x"], 2):
        reference = rf"\frac{{{top}}}{{{bottom}}}"
        for arguments in (f" {top} {bottom}", f"{{{top}}}{bottom}", f" {top}{{{bottom}}}"):
            assert accepts(reference, rf"\frac{arguments}")
            assert not accepts(rf"\frac{arguments}", rf"\frac{{{bottom}}}{{{top}}}")
