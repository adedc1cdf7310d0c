"""In a question about matrices, the order of factors and a transpose belong to the answer."""

import random

import pytest

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.verdicts import verdict

pytestmark = pytest.mark.slow

ABOUT_MATRICES = r"Let $A$, $B$ and $P$ be invertible $n \times n$ matrices."
ABOUT_NUMBERS = "Let $A$, $B$ and $P$ be positive numbers."


def accepts(reference, answer, question=ABOUT_MATRICES):
    return verdict(reference, rf"\boxed{{{answer}}}", question=question) is Verdict.RIGHT


@pytest.mark.parametrize("form", ["#", "X = #", "2 # - n P", "(#, 0)", "#, P"])
def test_only_numbers_commute(form):
    rng = random.Random(form)
    for _ in range(3):
        first, second = (x + rng.choice(["^{-1}", "^2", "^{n}", "_1"]) for x in "AB")
        product = form.replace("#", f"{first} {second}")
        respelled = form.replace("#", rf"{first} \cdot {second}")
        swapped = form.replace("#", f"{second} {first}")
        assert accepts(product, respelled)
        assert not accepts(product, swapped)
        assert accepts(product, swapped, ABOUT_NUMBERS)


@pytest.mark.parametrize(
    ("reference", "right", "wrong"),
    [
        ("AB - BA", "-BA + AB", "0"),
        ("A^T", "A^{T}", "A"),
        ("(AB)^T", "B^T A^T", "A^T B^T"),
        ("(AB)^{-1}", "B^{-1}A^{-1}", "A^{-1}B^{-1}"),
        ("(A+B)^2", "A^2 + AB + BA + B^2", "A^2 + 2AB + B^2"),
        ("P A^n P^{-1}", "(P A P^{-1})^n", "A^n"),
        ("(I-A)^{-1} A B", "A (I-A)^{-1} B", "B A (I-A)^{-1}"),
        ("(A^{-1} + B^{-1})^{-1}", "A (A+B)^{-1} B", "A B (A+B)^{-1}"),
        (r"\frac12 A B", "0.5 A B", r"\frac{BA}{2}"),
        ("(AB, BA)", r"(A \cdot B, BA)", "(BA, AB)"),
        (r"\mathbf{A}\mathbf{B}^{-1}", "A B^{-1}", "B^{-1} A"),
    ],
)
def test_laws_of_matrices_hold(reference, right, wrong):
    assert accepts(reference, right)
    assert not accepts(reference, wrong)


@pytest.mark.parametrize("size", [r"$M \times N$", "M x N", "M×N", "$M$-by-$N$", "M by N"])
def test_size_of_a_matrix_is_a_number(size):
    assert accepts("M(N-1)", "NM - M", f"How many entries of an {size} matrix are free?")


@pytest.mark.parametrize(
    ("reference", "answer"),
    [
        ("|A| |B|", "|B| |A|"),
        ("n k + 1", "1 + k n"),
        (r"\frac{A}{n - k + 1}", r"\frac{1}{1 + n - k} A"),
        ("3I + 2A", "2A + 3I"),
        (r"\sqrt{2} i A", r"A i \sqrt2"),
    ],
)
def test_numbers_commute_among_matrices(reference, answer):
    assert accepts(reference, answer)
