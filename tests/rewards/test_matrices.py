"""In a question about matrices, the order of factors and a transpose belong to the answer."""

import itertools
import random

import pytest

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.majority_vote import MajorityVote
from rlzoo.rewards.math.matrices import Matrices, differ_as_matrices
from rlzoo.rewards.math.verdicts import verdict
from rlzoo.types import Prompt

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
        ("A^T B", r"A^{\top} B", r"B A^\top"),
        (r"A^\intercal B", "A^T B", "AB"),
        ("A^n = P B^n P^{-1}", "A^n = (P B P^{-1})^n", "A^n = P^{-1} B^n P"),
        ("B = P^{-1} A P", "A = P B P^{-1}", "B = P A P^{-1}"),
        ("P A^{100} P^{-1}", "(P A P^{-1})^{100}", "A^{100}"),
        ("(AB, BA)", r"(A \cdot B, BA)", "(BA, AB)"),
        (r"\mathbf{A}\mathbf{B}^{-1}", "A B^{-1}", "B^{-1} A"),
    ],
)
def test_laws_of_matrices_hold(reference, right, wrong):
    assert accepts(reference, right)
    assert not accepts(reference, wrong)


@pytest.mark.parametrize(
    ("question", "are_matrices"),
    [
        ("Multiply the matrices M and N.", True),
        (r"\( \mathbf{M} \) is a real matrix, and so is the matrix \(N\).", True),
        (r"Let $L, M,$ and $N$ be $K \times K$ matrices.", True),
        ("Let $M_1$, $N_1$ be two square, invertible matrices.", True),
        (r"Let $A$ be an $M \times N$ matrix.", False),
        ("The matrix $A$ has $M$ rows and $N$ columns.", False),
        ("$M$ and $N$ are the rank and trace of a matrix.", False),
        ("Use the transfer matrix for $N$ spins of the mass $M$.", False),
        (r"$M$ and $N$ are $\left\{\begin{matrix} 1 \\ 2 \end{matrix}\right.$", False),
    ],
)
def test_only_what_the_question_calls_a_matrix_is_one(question, are_matrices):
    assert accepts("M(N-1)", "NM - M", question) != are_matrices


@pytest.mark.parametrize(
    ("reference", "answer", "question"),
    [
        ("2Ax", "(A + A^T) x", "Let $A$ be a symmetric matrix."),
        ("2Ax", "(A + A^T) x", "The matrix $A$ is positive semidefinite."),
        ("A^{-1} x", "(A^T)^{-1} x", "Let $A$ be the covariance matrix."),
        ("P A^2 P^T", "P A A^T P^T", "Take the matrix $P$ and a diagonal matrix $A$."),
        ("A^2 + 2AB + B^2", "(A+B)^2", "Let $A$ and $B$ be diagonal matrices."),
        ("A^2 + 2AB + B^2", "(A+B)^2", "The matrices $A$ and $B$ are diagonal."),
        ("A^2 + 2AB + B^2", "(A+B)^2", "The matrices $A$ and $B$ satisfy $[A, B] = 0$."),
        ("A^2 + 2AB + B^2", "(A+B)^2", "The matrices $A$ and $B$ commute."),
        ("A^2 + 2AB + B^2", "(A+B)^2", "The matrices $A$ and $B$ satisfy $AB = BA$."),
    ],
)
def test_stated_symmetry_holds(reference, answer, question):
    assert accepts(reference, answer, question)
    assert not accepts(reference, answer)


@pytest.mark.parametrize("kind", ["diagonal", "Positive Definite", "covariance"])
@pytest.mark.parametrize(
    "question",
    [
        "Let $P$ be a square matrix, and let $D$ be a # matrix.",
        "Find the matrices $P$ and $D$, where $D$ is a # one.",
        "The matrix $P$ transforms the # matrices $D$ and $F$.",
        r"Take the matrix $P$ and a # $n \times n$ matrix $D$.",
        r"Take the matrix $P$. The matrix $D \in \mathbb{R}^{n \times n}$ is real and #.",
        r"Take the matrix $P$, and let $D$ be an $N \times N$ # matrix.",
        r"Take the matrix $P$. The matrix $D \in M_n(R)$ is #.",
        "The matrix $D$ is # with inverse matrix $F$. Take the matrix $P$.",
        "The matrix $D$ is # and the matrix $P$ is not.",
        "Let $P$ be a matrix, and let $D$ be a square matrix which is #.",
    ],
)
def test_a_property_holds_only_for_its_own_letters(question, kind):
    question = question.replace("#", kind)
    assert accepts("P D P^T", "P D^T P^T", question)
    assert not accepts("P D P^T", "P^T D P", question)
    assert not accepts("P D^n P^{-1}", "D^n", question)


@pytest.mark.parametrize(
    "question",
    [
        "Let $A$ and $B$ be diagonalizable matrices.",
        "Let $A$ and $B$ be tridiagonal matrices.",
        "Let $A$ and $B$ be block diagonal matrices.",
        "The matrices $A$ and $B$ are not diagonal.",
        "Let $A$ and $B$ be triangular matrices with ones on the diagonal.",
        "Let $A$ and $B$ be data matrices, and find the covariance.",
        "The matrices $A$ and $B$ are definitely square.",
        "The matrices $A$ and $B$ satisfy $[A, B] = 0.5 I$.",
    ],
)
def test_similar_words_state_no_property(question):
    assert not accepts("AB", "BA", question)
    assert not accepts("A^T A", "A A^T", question)


@pytest.mark.parametrize("are_symmetric", [False, True])
def test_no_letter_or_power_hides_the_order_of_another_term(are_symmetric):
    rng = random.Random(0)
    # E and I are constants, and T marks a transpose.
    letters = "ABCDFGHJKLMNOPQRSUVWXYZ"
    symmetric = frozenset(letters if are_symmetric else "")
    matrices = Matrices(frozenset(letters), symmetric, diagonal=frozenset())
    for letter, power in itertools.product(letters, [1, 2, 100]):
        term = f"{letter}^{{{power}}}"
        x, y = rng.sample(letters, 2)
        assert differ_as_matrices(f"{term} + {x} {y}", f"{term} + {y} {x}", matrices)


@pytest.mark.parametrize("power", [10, 30, 100, 2024])
@pytest.mark.parametrize("base", ["A", "B", "(AB)", "(A^T A)", "(A + B)"])
def test_high_powers_can_be_inverted(base, power):
    inverse = f"{base}^{{-{power}}}"
    assert accepts(inverse, f"({base}^{{{power}}})^{{-1}}")
    assert accepts(inverse, f"({base}^{{-1}})^{{{power}}}")


@pytest.mark.parametrize("formula", ["A^T", "A B A^T", "(AB)^T P", "A (A^T A)^{-1} A^T"])
def test_prime_may_be_a_transpose(formula):
    with_primes = formula.replace("^T", "'")
    assert accepts(formula, with_primes)
    assert accepts(with_primes, formula)


def test_votes_keep_the_order_of_matrices():
    texts = [rf"\boxed{{{x}}}" for x in ("A^{-1}B", r"A^{-1} \cdot B", "BA^{-1}")]
    with MajorityVote(num_workers=1) as reward:
        scores = reward([Prompt("a", ABOUT_MATRICES, "")] * 3, texts, [False] * 3)
    assert scores.rewards.tolist() == [1, 1, 0]


@pytest.mark.parametrize(
    ("reference", "answer"),
    [
        ("|A| |B|", "|B| |A|"),
        ("n k + 1", "1 + k n"),
        (r"\frac{A}{n - k + 1}", r"\frac{1}{1 + n - k} A"),
        ("c_1 e^t + c_2 t", "C_1 e^t + C_2 t"),
        ("A_{11} A_{22} - A_{12} A_{21}", "A_{22} A_{11} - A_{21} A_{12}"),
        (r"\text{tr}(AB)", r"\text{tr}(BA)"),
        ("x^T A y", "y^T A^T x"),
        ("x_1^T A x_2", "x_2^T A^T x_1"),
        (r"A \cdot B \cdot P", "ABP"),
        (r"A \pm B", r"\pm B + A"),
        ("3I + 2A", "2A + 3I"),
        (r"\sqrt{2} i A", r"A i \sqrt2"),
    ],
)
def test_equal_answers_stay_equal_among_matrices(reference, answer):
    assert accepts(reference, answer)
