"""Grades a response by comparing its answer with the reference answer as text (docs/rewards.md).

`references.py` reads the reference answer, and `reading.py` the response's. `multiple_choice.py`
and `values.py` compare the two. If the text does not decide, `verdicts.py` compares them as
expressions in a worker process. This module imports neither math-verify nor torch, so that
`rlzoo grade` is fast.
"""

from functools import cache, partial
from typing import TYPE_CHECKING, Literal, NamedTuple

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.copies import is_copied
from rlzoo.rewards.math.extraction import final_section, joined_boxes
from rlzoo.rewards.math.multiple_choice import grade_choice, named_option, single_choice_options
from rlzoo.rewards.math.options import has_options, repeats_options
from rlzoo.rewards.math.reading import read_answers
from rlzoo.rewards.math.references import (
    EMPTY,
    NO_ANSWER,
    read_reference_answer,
    unusable_reference,
)
from rlzoo.rewards.math.spelling import with_units
from rlzoo.rewards.math.values import CompareExpressions, compare_by_value

if TYPE_CHECKING:
    from rlzoo.rewards.math.verifier import VerifierPool

Result = Literal["correct", "wrong", "unverifiable"]
# If the reference answer and the response together are longer than this, they are graded in a
# resource-limited worker process instead of in this process.
MAX_CHARS = 20_000


class Grade(NamedTuple):
    """The result of grading a response, with the two answers that were compared."""

    result: Result
    # The final answer that was extracted from the reference text.
    reference: str
    answer: str | None  # the answer read from the response; None if it has none


class NeedsExpressions(Exception):
    """Raised if comparing two answers as text is inconclusive, so they must be parsed."""


def grade(
    reference: str, response: str, question: str = "", rounded_references: bool = False
) -> Grade:
    """Grades a response as in training, under the resource limits of `VerifierPool`.

    Args:
        reference: the reference answer, with or without a box.
        response: the full response, including its thinking.
        question: the text of the question. An answer that is copied from it is wrong. If it lists
            options, the letter and the value of an option count as the same answer.
        rounded_references: see `MathReward`.
    """

    def give_up(wanted: str, answer: str) -> Verdict:
        raise NeedsExpressions

    try:
        if rounded_references or len(reference) + len(response) > MAX_CHARS:
            raise NeedsExpressions
        verdict = correctness(reference, response, give_up, question)
    except NeedsExpressions:
        (verdict,) = _pool().verify(
            [reference], [response], questions=[question], rounded_references=rounded_references
        )
    if verdict is Verdict.RIGHT and copies_question(question, reference, response):
        verdict = Verdict.WRONG
    results: dict[Verdict, Result] = {Verdict.RIGHT: "correct", Verdict.WRONG: "wrong"}
    wanted = read_reference_answer(reference)
    answer = next(iter(read_answers(wanted, response, question)), None)
    return Grade(results.get(verdict, "unverifiable"), wanted, answer)


@cache
def _pool() -> "VerifierPool":
    """Returns the worker pool that compares expressions. It ends with this process."""
    # Imported lazily: the import takes a second, and most answers do not need it.
    from rlzoo.rewards.math.verifier import VerifierPool

    return VerifierPool(num_workers=1)


def correctness(
    reference: str, response: str, compare: CompareExpressions, question: str = ""
) -> Verdict:
    """Grades whether a response's final answer equals the reference answer.

    Args:
        compare: compares the two answers as expressions, if their text does not decide.
        question: the text of the question. It gives the variables and, for multiple choice, the
            options and what is asked.

    Returns:
        The verdict. It is UNVERIFIABLE if nothing can be compared with the reference answer, and
        the response does not repeat it word for word.
    """
    wanted = read_reference_answer(reference)
    options = single_choice_options(question, wanted)
    problem = None if named_option(wanted, options) else unusable_reference(reference)
    if problem in (EMPTY, NO_ANSWER):
        return Verdict.UNVERIFIABLE
    verdict = Verdict.WRONG
    answers = read_answers(wanted, response, question)
    for answer in answers:
        verdict = _grade_answer(wanted, answer, question, compare)
        if verdict is Verdict.RIGHT:
            return verdict
    if answers and ", " in answers[0] and _repeats_answer(wanted, response, question, compare):
        return Verdict.RIGHT
    return verdict if problem is None else Verdict.UNVERIFIABLE


def copies_question(question: str, reference: str, response: str) -> bool:
    """Returns whether a response only copies from the question.

    It does if it gives an expression of the question in place of its value, or only repeats the
    question's options.
    """
    if not question:
        return False
    wanted = read_reference_answer(reference)
    if not has_options(wanted) and repeats_options(question, final_section(response)):
        return True
    answer = with_units(next(iter(read_answers(wanted, response, question)), ""))
    options = single_choice_options(question, wanted)
    letter = named_option(wanted, options)
    if letter and letter == named_option(answer, options):
        return False
    return is_copied(question, options[letter] if letter else wanted, answer)


def _grade_answer(wanted: str, answer: str, question: str, compare: CompareExpressions) -> Verdict:
    """Grades one candidate for a response's final answer against the reference answer."""
    options = single_choice_options(question, wanted)
    answer = with_units(answer)
    grade_value = partial(compare_by_value, question=question, compare=compare)
    verdict = grade_choice(wanted, answer, options, grade_value) if options else None
    return grade_value(wanted, answer) if verdict is None else verdict


def _repeats_answer(wanted: str, response: str, question: str, compare: CompareExpressions) -> bool:
    """Returns whether a response has several joined boxes that are all correct.

    An example is "0.5 or 1/2", with each value in its own box.

    Such boxes restate one answer, and are not guesses.
    """
    boxes = joined_boxes(final_section(response))
    return len(boxes) > 1 and all(
        _grade_answer(wanted, box, question, compare) is Verdict.RIGHT for box in boxes
    )
