"""The report at the end of a run reads files only, and cannot fail the run."""

import json

import pandas as pd
import pytest

from rlzoo.algos import PolicyAlgorithm
from rlzoo.errors import UserError
from rlzoo.evaluation.report.at_end import RunReport
from tests.helpers import warm

CALLS = []


class Unlearn(PolicyAlgorithm):
    """Prefers wrong responses, and needs its model for that."""

    def compute_advantages(self, rollouts):
        CALLS.append(rollouts.rollout_step)
        assert self.policy is not None
        return 0.5 - rollouts.rewards


@pytest.mark.slow
@pytest.mark.heavy
def test_report_calls_no_hook_and_best_is_the_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.evaluation.report.objective.MIN_GROUPS", 1)
    CALLS.clear()
    settings = (f"algo={__name__}.Unlearn", "lr=3e-3", "val_every=1", "data.num_val=32")
    output = warm.passed(tmp_path, *settings, "report=true")
    assert CALLS == [0, 1]
    assert (tmp_path / "objective.png").exists() and (tmp_path / "report.html").exists()
    scores = pd.read_csv(tmp_path / "metrics.csv")["val/avg_at_2"]
    step = int((tmp_path / "checkpoints" / "best.ckpt").resolve().stem.rpartition("_")[2])
    assert scores[step] < scores[0] and f"(best {scores[step]:.1%})" in output
    assert json.loads((tmp_path / "summary.json").read_text())["val_avg_at_2_best"] == scores[step]
    assert "Next: Updates are too large" in output


@pytest.mark.slow
def test_failing_report_leaves_a_traceback_and_exit_code_0(tmp_path, monkeypatch):
    for function in ("at_end.plot_run", "html.write"):
        monkeypatch.setattr(f"rlzoo.evaluation.report.{function}", lambda *arguments: 1 / 0)
    output = warm.passed(tmp_path, *warm.TOY, "limits.max_responses=16", "report=true", small=False)
    assert "went from" in output and "report.html could not be written" in output
    assert (tmp_path / "log.txt").read_text().count("ZeroDivisionError") == 2


@pytest.mark.slow
def test_run_without_validation_gets_pictures(tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.evaluation.report.objective.MIN_GROUPS", 1)
    warm.passed(tmp_path, "callbacks.validation=null", "report=true")
    assert (tmp_path / "learning.png").exists() and (tmp_path / "objective.png").exists()


def test_run_report_checks_its_argument():
    with pytest.raises(UserError, match="run_dir"):
        RunReport(3)
