"""In maj@k, wrong answers vote together if the verifier calls them equal for their question."""

import itertools
import random

import pyarrow
import pyarrow.parquet as pq
import pytest

from rlzoo.evaluation.metrics import majority_scores
from rlzoo.evaluation.responses import read_responses
from rlzoo.rewards.math.verifier import VerifierPool

pytestmark = pytest.mark.slow

CHOICE = "How many legs do three cats have? (A) 7 (B) 12 (C) 6"
# A question, two wrong answers to it, and whether they are the same answer.
CASES = [
    (CHOICE, "A", "7", True),
    (CHOICE, "(C) 6", "6.0", True),
    (CHOICE, "A", "6", False),
    ("How far is it?", r"5 \text{ km}", "5", True),
    ("How many are there?", "1,234", "1234", True),
    (
        r"If $\sin x = \frac{\sqrt{3}}{3}$, find $y$.",
        r"\frac{\sqrt{3}}{3}",
        r"\frac1{\sqrt3}",
        True,
    ),
    ("Find the area of a cylinder of height $h$.", r"2\pi h", r"2\pi", False),
    ("Let A and B be matrices.", "A^{-1} B", "B A^{-1}", False),
    ("Let A and B be numbers.", "A^{-1} B", "B A^{-1}", True),
]


def response(prompt_id, question, answer, verdict):
    return {
        "prompt_id": prompt_id,
        "question": question,
        "row": "{}",
        "verdict": verdict,
        "reward": float(verdict == "right"),
        "length": 1,
        "truncated": False,
        "answer_read": answer,
    }


def scores_of(rows, folder):
    pq.write_table(pyarrow.Table.from_pylist(rows), folder / "part_0.parquet")
    with VerifierPool(num_workers=1) as pool:
        return majority_scores(read_responses(folder), pool.verify).tolist()


def test_wrong_answers_are_compared_for_their_question(tmp_path):
    """Three correct responses beat two pairs of wrong ones, unless the pairs vote together."""
    rng = random.Random(0)
    cases = rng.sample(CASES * 4, 4 * len(CASES))
    rows = []
    for i, (question, first, second, _) in enumerate(cases):
        votes = [("12", "right")] * 3 + [(first, "wrong"), (second, "wrong")] * 2
        rng.shuffle(votes)
        rows += [response(str(i), question, *vote) for vote in votes]
    scores = scores_of(rows, tmp_path)
    assert {case for case, score in zip(cases, scores, strict=True) if score == case[-1]} == set()


@pytest.mark.parametrize(
    ("answers", "vague", "expected"),
    [
        (["5 m", "5 N"], "5", 0.5),
        (["0.5", "50"], r"50\%", 0.5),
        (["(1, 2)", "(2, 1)"], "1, 2", 0.5),
        (["x+2y-3=0", "2x-y+1=0"], "0", 1),
    ],
)
def test_vague_answer_joins_no_two_others_in_any_order(tmp_path, answers, vague, expected):
    """Three correct responses beat two pairs of wrong ones, or tie if a pair gets a third vote."""
    rows = []
    for i, order in enumerate(itertools.permutations([*answers, vague])):
        votes = [("12", "right")] * 3 + [(answer, "wrong") for answer in (*order, *answers)]
        rows += [response(str(i), "What is it?", *vote) for vote in votes]
    assert set(scores_of(rows, tmp_path)) == {expected}
