"""Equal values give no interval, and a few of them prove no change."""

import numpy as np
import pyarrow
import pyarrow.parquet as pq
import pytest

from rlzoo.evaluation.report.comparison.curves import Curve, mean_band, mean_curve, ratio_interval
from rlzoo.evaluation.report.diagnosis import has_fallen, intervals_overlap
from rlzoo.evaluation.report.incentives import validation_conflict
from rlzoo.evaluation.report.runs import Run
from rlzoo.evaluation.statistics import format_mean
from rlzoo.rewards.incentives.analysis import Point, describe_trend


def test_seed_with_only_its_first_validation_has_a_mean():
    unstarted = Curve(np.zeros(1), np.ones(1), 1.0)
    mean = mean_curve([unstarted, Curve(np.array([0.0, 5]), np.array([3.0, 7]), 7.0)])
    assert (mean.costs.tolist(), mean.scores.tolist()) == ([0], [2])


def test_equal_seeds_have_no_interval():
    assert format_mean([0.3, 0.1 + 0.2, 0.3]) == "0.3"
    fast, slow = (Curve(np.arange(3.0), np.array([0.0, x, 50]), 50) for x in (50, 25))
    assert np.isnan(ratio_interval([(fast, slow)] * 3)).all()
    assert mean_band([fast, slow, slow])[:, 0].tolist() == [0, 0]


@pytest.mark.parametrize("error", [0.0, 3e-9])
@pytest.mark.parametrize("count", [2, 5, 6, 64])
def test_change_without_errors_needs_a_sign_test(count, error, tmp_path):
    (tmp_path / "validation").mkdir()
    table = pyarrow.table({"prompt_id": [*map(str, range(count))]})
    pq.write_table(table, tmp_path / "validation" / "step_000001.parquet")
    metrics = {"rollout_step": [0, 1], "val/stderr": [error, 0.0], "val/reward": [1.0, 2.0]}
    fallen = Run(tmp_path, {}, {}, {}, metrics | {"val/avg_at_1": [1.0, 0.0]})
    risen = Run(tmp_path, {}, {}, {}, metrics | {"val/avg_at_1": [0.0, 1.0]})
    is_significant = count >= 6
    assert has_fallen(fallen) == bool(validation_conflict(fallen)) == is_significant
    assert intervals_overlap(risen, 0.0, 1.0) != is_significant
    trend = describe_trend([Point(1, 0.0, error, count), Point(2, 1.0, 0.0, count)], None)
    assert ("rose" in trend) == is_significant


def test_share_of_zero_is_not_certain():
    assert "went" in describe_trend([Point(1, 0.0, 0.0), Point(2, 4 / 30, 0.063)], None)
