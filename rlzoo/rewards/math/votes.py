"""Decides which answers vote together, for the reward `majority_vote` and the score maj@k."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.grading import copies_question


class Verify(Protocol):
    """Grades each response against its reference answer, as `VerifierPool.verify` does."""

    def __call__(
        self,
        reference_answers: Sequence[str],
        responses: Sequence[str],
        *,
        questions: Sequence[str],
    ) -> Sequence[Verdict]: ...


class AnswerPair(NamedTuple):
    """Two answers to a question, of which the first takes the place of the reference answer."""

    # The question's text, which gives the options, variables and matrices.
    question: str
    first: str
    second: str

    def swapped(self) -> AnswerPair:
        return AnswerPair(self.question, self.second, self.first)


def equal_pairs(pairs: Iterable[AnswerPair], verify: Verify) -> set[AnswerPair]:
    """Returns the pairs in which each answer is correct if the other is the reference answer.

    One direction is not enough, since the reference answer 0 accepts any equation that ends in 0.
    The exception is a direction in which the verifier only rejects a copy from the question.
    """
    distinct = [*dict.fromkeys(pairs)]
    both_orders = dict.fromkeys([*distinct, *map(AnswerPair.swapped, distinct)])
    compared = [pair for pair in both_orders if pair.first != pair.second]
    verdicts = verify(
        [in_box(pair.first) for pair in compared],
        [in_box(pair.second) for pair in compared],
        questions=[pair.question for pair in compared],
    )
    graded = zip(compared, verdicts, strict=True)
    accepted = {pair for pair, verdict in graded if verdict == Verdict.RIGHT}
    equal = {pair for pair in distinct if pair.first == pair.second}
    for pair in accepted:
        other = pair.swapped()
        if other in accepted or is_copy(other):
            equal |= {pair, other}
    return equal.intersection(distinct)


def is_copy(pair: AnswerPair) -> bool:
    """Returns whether the second answer only copies from the question."""
    return copies_question(pair.question, in_box(pair.first), in_box(pair.second))


def in_box(answer: str) -> str:
    return rf"\boxed{{{answer}}}"
