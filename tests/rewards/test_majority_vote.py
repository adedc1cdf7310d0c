"""The reward that needs no reference answers."""

import csv
import json
import math
from collections import Counter

import pandas
import pytest

import rlzoo
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.rewards.math.majority_vote import MajorityVote
from rlzoo.types import Prompt
from tests.helpers import warm

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def vote():
    reward = MajorityVote(num_workers=1, wrong=-1.0)
    yield reward
    reward.close()


def score(vote, groups, references, is_training=True):
    """The scores of groups of answers; None is a response without one."""
    prompts = [Prompt(f"p{i}", "", references[i]) for i, x in enumerate(groups) for _ in x]
    texts = [
        rf"So \boxed{{{x}}}" if x else "I cannot say what it is."
        for answers in groups
        for x in answers
    ]
    return vote(prompts, texts, [False] * len(texts), is_training=is_training)


def test_most_frequent_answer_wins(vote):
    winners = {
        ("3", "4", "4"): [0, 1, 1],
        ("3", "3", "0.5", r"\frac{1}{2}", "1/2"): [0, 0, 1, 1, 1],
        ("x", "x+1", "1 + x"): [0, 1, 1],
        ("5", "4", "4", "5"): [1, 0, 0, 1],
        ("0", "x+2y-3=0", "2x-y+1=0", "7", "7"): [0, 0, 0, 1, 1],
        (None, None, "3"): [0, 0, 1],
        (None, None): [0, 0],
        ("7", "light blue", "light blue"): [0, 1, 1],
        **{(x, x, "-3"): [0, 0, 1] for x in (" ", r"\,", r"\text{}", "?", r"\text{unknown}")},
    }
    scores = score(vote, winners, [""] * len(winners))
    expected = [flag for flags in winners.values() for flag in flags]
    assert scores.verdicts.tolist() == expected
    assert scores.rewards.tolist() == [2 * flag - 1 for flag in expected]
    assert not scores.parts


def test_reference_answers_grade_validations_only(vote, caplog):
    groups = [("3", "4", "4")] * 2
    trained = score(vote, groups, ["3", ""])
    assert trained.verdicts.tolist() == [0, 1, 1] * 2
    expected = [1, 0, 0, *[math.nan] * 3]
    assert trained.parts["reference"].tolist() == pytest.approx(expected, nan_ok=True)
    assert score(vote, groups, ["3", "5"], False).verdicts.tolist() == [1, 0, 0, 0, 0, 0]
    assert not caplog.text
    assert score(vote, groups, ["3", ""], False).verdicts.tolist() == [1, 0, 0, 0, 1, 1]


def test_run_with_pilots_trains_without_answers_and_validates_with_them(tmp_path):
    prompts = ArithmeticPrompts(num_train=12).load("train")
    rows = {
        "train": [{"question": x.question} for x in prompts[:8]],
        "val": [
            {"question": x.question, "answer": f"{10**6 + i}"} for i, x in enumerate(prompts[8:])
        ],
    }
    for name, lines in rows.items():
        (tmp_path / f"{name}.jsonl").write_text("\n".join(map(json.dumps, lines)))
    run = tmp_path / "run"
    files = f"data={tmp_path}/train.jsonl", f"data.val_path={tmp_path}/val.jsonl"
    sizes = "prompts_per_epoch=8", "responses_per_step=64", "max_responses=64"
    settings = "model=tiny", "engine=transformers", "sampler=gvm", "report=false"
    warm.passed(run, "reward=majority_vote", *files, *sizes, *settings, small=False)
    table = pandas.read_parquet(next(run.glob("rollouts/step_*.parquet")))
    assert 0 < table["reward"].mean() < 1
    for _, group in table.groupby("prompt_id"):
        votes = Counter(group["answer_read"].dropna())
        assert group["reward"].sum() == max(votes.values(), default=0)
    with open(run / "metrics.csv") as file:
        assert float(next(csv.DictReader(file))["val/reward"]) == 0


@pytest.mark.slow
def test_agreement_is_not_called_accuracy(tmp_path):
    questions = tmp_path / "open.txt"
    questions.write_text("\n".join(f"What is {a} + 11?" for a in range(10, 30)))
    sizes = {"max_responses": 16, "responses_per_step": 16, "max_response_tokens": 32}
    run = rlzoo.train(
        data=str(questions), reward="majority_vote", run_dir=tmp_path / "run", **sizes
    )
    assert run.summary["val_agreement_last"] > 0
    assert not run.metrics.columns.str.contains("_at_").any()
    card = (run.policy_path / "README.md").read_text()
    assert "agreement with the majority" in card and "accuracy" not in card
    assert not (run.path / "checkpoints" / "best.ckpt").exists()
