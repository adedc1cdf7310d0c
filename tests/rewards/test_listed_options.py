"""The letter and the value of an option are one answer, and no response chooses two options."""

import random
import time

import pytest

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.choices import stated_choice
from rlzoo.rewards.math.grading import grade
from rlzoo.rewards.math.majority_vote import MajorityVote
from rlzoo.rewards.math.options import split_question
from rlzoo.rewards.math.verdicts import verdict
from rlzoo.types import Prompt

CATS = "How many legs do three cats have?\nA: 7\nB: 12\nC: 6\nD: 9"
LAYOUTS = {
    "lines": "\n{}. {}",
    "colons": "\n{}: ${}$",
    "bullets": "\n- **{}.** {}",
    "inline": " {}) {},",
    "brackets": " ({}) {}",
    "amc": r"$\textbf{{({})}}\ {}\qquad$",
    "roman": r" $(\mathrm{{{}}}) {}$",
    "chinese": " {}．{}",
}
VALUES = [
    ["7", "12", "-6", "0.5"],
    [r"\frac{1}{2}", r"2\sqrt{3}", "x+1", "(1, 2)"],
    ["5 m", "5 km", "5 cm", "5 mm"],
    ["circle", "a square", "two lines", "none of these"],
]
RESPONSES = [r"So \boxed{{{}}}.", "I tried 3. The answer is {}.", "<answer>{}</answer>"]


def is_correct(question: str, reference: str, response: str) -> bool:
    return verdict(reference, response, question=question) is Verdict.RIGHT


def listing(values: list[str], layout: str = "lines") -> str:
    return "".join(map(LAYOUTS[layout].format, "ABCD", values, strict=False))


def spellings(letter: str, value: str) -> list[str]:
    return [letter, rf"\text{{({letter})}}", value, f"{letter}: {value}", f"({letter}) {value}"]


@pytest.mark.parametrize(("reference", "good", "bad"), [("12", "B", "C"), ("B: 12", "12", "9")])
def test_grade_reads_the_options(reference, good, bad):
    results = [grade(reference, rf"So \boxed{{{x}}}.", CATS).result for x in (good, bad)]
    assert results == ["correct", "wrong"]


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_only_spellings_of_the_correct_option_count(layout):
    rng = random.Random(layout)
    for values in VALUES:
        values = rng.sample(values, 4)
        ending = rng.choice(["", "\nAnswer with (A), (B), (C) or (D)."])
        question = f"Ann walks from A to B. What does she see? {listing(values, layout)}{ending}"
        correct, other = rng.sample([*zip("ABCD", values, strict=True)], 2)
        reference = rng.choice(spellings(*correct))
        response = rng.choice(RESPONSES)
        for answer in spellings(*correct):
            assert is_correct(question, reference, response.format(answer))
        mixed = [f"({correct[0]}) {other[1]}", f"({other[0]}) {correct[1]}"]
        for answer in spellings(*other) + mixed:
            assert not is_correct(question, reference, response.format(answer))


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_several_options_choose_none(layout):
    options = listing(VALUES[0], layout)
    guesses = [options, "A or 12", "7, 12", "A, B", "12 (A)", r"A} or \boxed{12"]
    references = [*"ABCD", *VALUES[0]] if layout == "lines" else "ABCD"
    for response in [f"I see these: {options}", *(rf"\boxed{{{x}}}" for x in guesses)]:
        for reference in references:
            assert not is_correct(f"Which? {options}", reference, response)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "answer", "letters"),
    [
        (["C", "A", "B"], "B", "B"),
        (["C", "A", "B"], "x = B", "B"),
        (["C", "A", "B"], "(C) B", "C"),
        (["c", "a", "b"], "b", "C"),
        (["O", "AB", "A"], "AB", "B"),
        (["yeast", "A. niger", "moss"], "A. niger", "B"),
        (["5 m", "5 km", "6 m"], "5", ""),
        (["5 m", "5 km", "6 m"], "6", "C"),
        (["1/2", "2/4", "1/4"], "0.5", ""),
        (["4", "5", "A and B"], "(C) A and B", "C"),
        (["Rs. 4", "Rs. 5", "Rs. 6"], "(A) Rs. 5", ""),
        (["x+1", "x+2", "x+3"], "2+x", "B"),
    ],
)
def test_ambiguous_answer_chooses_at_most_one_option(values, answer, letters):
    question = f"Which?{listing(values)}"
    assert [x for x in "ABC" if is_correct(question, x, rf"\boxed{{{answer}}}")] == [*letters]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("question", "reference", "response", "expected"),
    [
        (CATS, "12.0", r"\boxed{B}", True),
        (CATS, "12", "With 3 cats, option B is correct.", True),
        (CATS, "12", "Pick a cat and triple its legs to get 12.0", True),
        (CATS, "B", "Option A is odd. The answer is 12 legs.", True),
        (CATS, "B", "They have 12 legs.", True),
        (CATS, "12", "(B) fits, since each has 4", True),
        (CATS, "12", r"\boxed{(B) 13}", False),
        ("Which?\nA. 4\nB. 5\nC. 4", "4", r"\boxed{C}", True),
        (CATS, "B, C", r"\boxed{12}", False),
        (f"{CATS}\nAnswer: B\nAnd two ants?\nA: 12\nB: 8", "12", r"\boxed{A}", True),
        ("Team A: 7, team B: 9, team C: 12. What is the top score?", "12", r"\boxed{C}", False),
        ("What is 3+9?\nA. 12\nB. 13", "A", r"\boxed{3+9}", False),
        ("Write 3/4 as a decimal.\nA. 0.75\nB. 0.34", "A", r"\boxed{3/4}", False),
        ("Solve $2x+y=6$.\nA. y=6-2x\nB. y=3", "A", r"\boxed{2x+y=6}", False),
        ("", "B: 12", r"\boxed{12}", True),
        ("", "A:B", r"\boxed{B}", False),
    ],
)
def test_verdict_depends_on_the_listed_options(question, reference, response, expected):
    assert is_correct(question, reference, response) == expected


def test_many_labels_take_no_quadratic_time():
    start = time.process_time()
    assert not split_question("(A) (B) " * 2500).options
    assert time.process_time() - start < 2


@pytest.mark.slow
def test_letter_and_value_vote_together():
    texts = [rf"\boxed{{{answer}}}" for answer in ("A", "A", "B", "12", "(B) 12")]
    with MajorityVote(num_workers=1) as vote:
        scores = vote([Prompt("p", CATS, "")] * 5, texts, [False] * 5)
    assert scores.rewards.tolist() == [0, 0, 1, 1, 1]


@pytest.mark.parametrize("remark", [", A is wrong", ", and A is wrong", ", and A is not a mammal"])
def test_rejecting_another_option_keeps_the_choice(remark):
    question = split_question("Which is a mammal?\nA. shark\nB. whale\nC. trout")
    assert stated_choice(f"I choose B{remark}.", question) == "B"
