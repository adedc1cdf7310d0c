"""A response without a score enters no mean reward, and does not raise an accuracy."""

import math
from dataclasses import replace

import pyarrow
import pyarrow.parquet as pq
import pytest
import torch

from rlzoo.callbacks.rollout_log import rollout_metrics
from rlzoo.callbacks.source_metrics import training_scores
from rlzoo.callbacks.validation import mean_scores
from rlzoo.evaluation.report import metrics_tables, suite_metrics
from rlzoo.evaluation.responses import read_responses
from rlzoo.evaluation.scores import read_scores
from rlzoo.evaluation.statistics import difference
from rlzoo.report.comparison.metrics import make_benchmark
from rlzoo.rewards.base import Verdict
from tests.recorded import recorded_rollouts

UNSCORED = torch.tensor([False, True, False, False, True, True])  # three prompts, two responses
REWARDS = 0.75 * ~UNSCORED


@pytest.mark.parametrize("has_verdicts", [False, True])
def test_training_and_validation(has_verdicts):
    verdicts = torch.where(UNSCORED, Verdict.UNVERIFIABLE, Verdict.RIGHT).char()
    rollouts = replace(
        recorded_rollouts((2, 2, 2)), rewards=REWARDS, verdicts=verdicts, has_verdicts=has_verdicts
    )
    validation = mean_scores(rollouts, 2)
    for metrics in (rollout_metrics(rollouts), training_scores(rollouts), validation):
        assert metrics["reward"] == 0.75
    if has_verdicts:
        assert validation["avg_at_2"] == 0.5
    else:
        assert validation["stderr"] == 0
    assert math.isnan(mean_scores(rollouts.at([4, 5]), 2)["reward"])


def test_evaluation_and_comparison(tmp_path):
    columns = {
        "prompt_id": [*"aabbcc"],
        "row": [f'{{"level": {level}}}' for level in "111122"],
        "verdict": ["unverifiable" if x else None for x in UNSCORED],
        "reward": REWARDS.tolist(),
        "length": [1] * 6,
        "truncated": [False] * 6,
        "answer_read": [None] * 6,
    }
    pq.write_table(pyarrow.table(columns), tmp_path / "part_0.parquet")
    metrics = suite_metrics(read_responses(tmp_path), None, by=["level"])
    assert (metrics["reward"]["value"], metrics["unverifiable"]) == (0.75, 0.5)
    assert metrics["by"]["level"]["1"]["reward"]["value"] == 0.75
    assert "unverifiable" in metrics_tables({"file": metrics})
    scores = read_scores(tmp_path).by_question
    assert make_benchmark(2, scores, "abc").means == {"reward": 0.75}
    assert difference([*scores["reward"].values()], [0.5, 0.5, 0.0]).value == 0.25
