"""In maj@k, wrong answers vote together if the verifier calls them equal for their question."""

import random

import pyarrow
import pyarrow.parquet as pq
import pytest

from rlzoo.evaluation.metrics import majority_scores
from rlzoo.evaluation.responses import read_responses
from rlzoo.rewards.math.verifier import VerifierPool

CHOICE = "How many legs do three cats have? (A) 7 (B) 12 (C) 6"
# A question, two wrong answers to it, and whether they are the same answer.
CASES = [
    (CHOICE, "A", "7", True),
    (CHOICE, "(C) 6", "6.0", True),
    (CHOICE, "A", "6", False),
    ("How far is it?", r"5 \text{ km}", "5", True),
    ("How many are there?", "1,234", "1234", True),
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


@pytest.mark.slow
def test_wrong_answers_are_compared_for_their_question(tmp_path):
    """Three correct responses beat two pairs of wrong ones, unless the pairs vote together."""
    rng = random.Random(0)
    cases = rng.sample(CASES * 4, 4 * len(CASES))
    rows = []
    for i, (question, first, second, _) in enumerate(cases):
        votes = [("12", "right")] * 3 + [(first, "wrong"), (second, "wrong")] * 2
        rng.shuffle(votes)
        rows += [response(str(i), question, *vote) for vote in votes]
    pq.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "part_0.parquet")
    with VerifierPool(num_workers=1) as pool:
        scores = majority_scores(read_responses(tmp_path), pool.verify).tolist()
    assert {case for case, score in zip(cases, scores, strict=True) if score == case[-1]} == set()
