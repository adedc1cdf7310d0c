"""Verdicts on single answers, without worker processes."""

import json
from fractions import Fraction
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from latex2sympy2_extended.latex2sympy2 import _Latex2Sympy
from sympy import Interval, Rational, oo

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.extraction import boxed_answer
from rlzoo.rewards.math.spelling import normalise
from rlzoo.rewards.math.verdicts import (
    parse_answer,
    parse_in_two_stages,
    symbolic_verdict,
    verdict,
)

BENCHMARKS = Path(__file__).parents[3] / "shared" / "data" / "benchmarks"


def boxed(answer: str) -> str:
    return rf"Adding up, the answer is $\boxed{{{answer}}}$."


@pytest.mark.parametrize(
    ("reference_answer", "answer"),
    [
        ("42", "042"),
        ("27.0", "27"),
        ("27", "27."),
        (r"\frac{1}{2}", "0.5"),
        (r"\frac{1}{2}", r"\dfrac12"),
        ("-3./2", "-1.5"),
        ("1,234", "1234"),
        ("1234", r"1\,234"),
        ("1234", "1{,}234"),
        (r"50\%", "50"),
        (r"50\%", "50%"),
        (r"50\%", "0.5"),
        ("50", r"50\%"),
        ("0.5", r"50\%"),
        (r"12.5\%", r"\frac{1}{8}"),
        (r"10\%, 20\%", "0.1, 0.2"),
        (r"\$5", "5"),
        ("5", r"5\text{ cm}"),
        (r"5\text{ cm}", "5"),
        ("5", "x=5"),
        ("(1, 2)", r"\left(1, \frac{4}{2}\right)"),
        ("1, 2", "2, 1"),
        (r"[0, \infty)", r"\left[0,\infty\right)"),
        ("[0, 1)", r"0 \le x < 1"),
        (r"(-\infty, 2) \cup (3, \infty)", r"x < 2 \text{ or } x > 3"),
        (r"\text{Evelyn}", "Evelyn"),
        ("Evelyn", r"\text{evelyn}"),
        (r"\textbf{(B)}", "B"),
        ("B", r"\text{(B)}"),
        ("x^2+2x+1", "(x+1)^2"),
        ("so it is $\\boxed{7}$, as was to be shown", "7"),
    ],
)
def test_equal_answers_in_different_spellings_are_correct(reference_answer: str, answer: str):
    assert verdict(reference_answer, boxed(answer)) is Verdict.RIGHT


@pytest.mark.parametrize(
    ("reference_answer", "answer"),
    [
        ("42", "43"),
        ("1234", "1,235"),
        (r"50\%", "5"),
        ("0.5", "50"),
        ("46", "12 34"),  # math-verify alone adds them up
        ("235", r"1\,234"),
        (r"[0, \infty)", r"(0, \infty)"),
        ("[0, 1]", "0 < x < 1"),
        ("(-1, 3)", "|x - 1| < 2"),  # may repeat the question
        ("(1, 2)", "(2, 1)"),
        ("Evelyn", "nylevE"),  # math-verify alone multiplies the letters
        (r"\textbf{(B)}", "C"),
        ("42", ""),
        ("42", r"\frac{1}{"),
        ("42", "\0"),
        ("42", "\ud800"),
    ],
)
def test_different_answers_are_wrong(reference_answer: str, answer: str):
    assert verdict(reference_answer, boxed(answer)) is Verdict.WRONG


@pytest.mark.parametrize("reference_answer", ["", "  ", "$$", r"t(0,4]", r"n \equiv\equiv ("])
def test_unparsed_reference_makes_other_answers_unverifiable(reference_answer: str):
    assert verdict(reference_answer, boxed("5")) is Verdict.UNVERIFIABLE


@pytest.mark.parametrize("reference_answer", [r"t(0,4]", r"n \equiv\equiv (", "np.arcsin(10/13)"])
def test_a_reference_answer_that_does_not_parse_equals_itself(reference_answer: str):
    assert verdict(reference_answer, boxed(reference_answer)) is Verdict.RIGHT
    assert verdict(f"${reference_answer}$", boxed(f"  {reference_answer}. ")) is Verdict.RIGHT


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        (r"\boxed{1}, no: \boxed{2}", "2"),
        (r"first \boxed{3}, then \boxed{4", "3"),
        (r"$\boxed{1}$ and $\boxed{2}$", "1, 2"),
        (r"\boxed{\{1, 2\}}", r"\{1, 2\}"),
        (r"\boxed{\frac{1}{2}} of {it}", r"\frac{1}{2}"),
        (r"\boxed{\}", None),
        ("no box", None),
        (r"}}{{ \boxed{5} }{", "5"),
    ],
)
def test_the_last_closed_box_is_the_answer(text: str, answer: str | None):
    assert boxed_answer(text) == answer


def test_a_box_counts_before_later_statements():
    assert verdict("3", r"The answer is \boxed{3}. Check: the answer is 4.") is Verdict.RIGHT
    assert verdict("4", r"The answer is \boxed{3}. Check: the answer is 4.") is Verdict.WRONG


@pytest.mark.parametrize(
    ("reference_answer", "text"),
    [("42", "so it is 42."), ("0.5", r"it is 50\%"), ("0.5", r"it is $50\%$")],
)
def test_without_a_box_the_last_number_is_the_answer(reference_answer: str, text: str):
    assert verdict(reference_answer, text) is Verdict.RIGHT
    assert verdict("7", text) is Verdict.WRONG


def test_parsed_answers_are_sympy_expressions():
    assert parse_answer(r"\frac{1}{2}")[0] == Rational(1, 2)
    assert parse_answer(normalise(r"\left[0, \infty)"))[0] == Interval(0, oo)
    assert parse_answer("") == []


integers = st.from_regex(r"-?0{0,2}[0-9]{1,40}", fullmatch=True) | st.integers(-9, 9).map(str)


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(integers, integers, st.booleans())
def test_the_short_cut_for_integers_agrees_with_math_verify(
    reference_answer: str, answer: str, same: bool
):
    text = boxed(str(int(reference_answer)) if same else answer)
    assert verdict(reference_answer, text) is symbolic_verdict(reference_answer, text)


def benchmark_answers() -> list[str]:
    """About 40 reference answers of each benchmark, as text."""
    if not BENCHMARKS.is_dir():
        pytest.skip("the shared benchmark files are not on this machine")
    reference_answers = []
    for path in sorted(BENCHMARKS.glob("*.jsonl")):
        rows = [json.loads(line) for line in path.read_text().splitlines()]
        answers = [row["answer"] for row in rows[:: max(1, len(rows) // 40)]]
        reference_answers += [str(a[0] if isinstance(a, list) else a) for a in answers]
    return reference_answers


@pytest.mark.slow
def test_math_verify_accepts_benchmark_answers_for_themselves():
    reference_answers = benchmark_answers()
    missed = [g for g in reference_answers if symbolic_verdict(g, boxed(boxed_answer(g) or g)) != 1]
    assert missed == []


@pytest.mark.slow
def test_parsing_in_two_stages_changes_no_result(monkeypatch: pytest.MonkeyPatch):
    answers = [boxed_answer(answer) or answer for answer in benchmark_answers()]
    expected = [parse_answer(normalise(answer)) for answer in answers]
    monkeypatch.setattr(_Latex2Sympy, "create_parser", _Latex2Sympy.create_parser)  # undone after
    parse_in_two_stages()
    assert [parse_answer(normalise(answer)) for answer in answers] == expected


@pytest.mark.parametrize(
    ("answer", "tolerance", "expected"),
    [
        ("4.3", "0.1", Verdict.RIGHT),
        ("4.31", "0.1", Verdict.WRONG),
        (r"4.1\%", "1e-1", Verdict.RIGHT),
        ("4.3", "0", Verdict.WRONG),
        ("x", "0.1", Verdict.WRONG),
    ],
)
def test_a_number_within_the_tolerance_is_correct(
    answer: str, tolerance: str, expected: Verdict
) -> None:
    assert verdict("4.2", boxed(answer), Fraction(tolerance)) is expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "near", "far"),
    [
        ("1234.9", "1,235", "1,236"),
        ("1,234.9", "1235", "1236"),
        ("-0.3", r"\frac{-1}{3}", r"\frac{-2}{3}"),
        ("1.5", "1,51", "1,9"),
        ("1.5", "x = 1.51", "x = 1.9"),
        ("x = 1.5", "x = 1.51", "y = 1.51"),
    ],
)
def test_tolerance_applies_to_other_spellings_of_a_number(reference, near, far):
    assert verdict(reference, rf"\boxed{{{near}}}", Fraction(1, 5)) == Verdict.RIGHT
    assert verdict(reference, rf"\boxed{{{far}}}", Fraction(1, 5)) == Verdict.WRONG
