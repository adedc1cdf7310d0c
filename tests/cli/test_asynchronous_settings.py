"""Plan, trial and report of runs with `partial_rollout_tokens` or `max_staleness`."""

import pytest

from rlzoo.cli import plan
from rlzoo.evaluation.report.runs import read_run
from tests.config.composed import compose
from tests.helpers import warm

pytestmark = pytest.mark.slow


def test_planned_hours_follow_partial_rollouts():
    run = ("model=qwen25_math_15b", "trainer=gpu8", "plan=h100", "sampler=uniform")
    sizes = ("responses_per_step=256", "max_response_tokens=3072", "prompts_per_epoch=1024")
    whole, cut = (
        plan.plan_run(compose(*run, *(f"datamodule.{x}" for x in (*sizes, *setting))))
        for setting in ((), ("partial_rollout_tokens=768",))
    )
    assert 1.25 < whole.hours[0]["generation"] / cut.hours[0]["generation"] < 4
    assert cut.hours[0]["validation"] == whole.hours[0]["validation"]
    assert cut.memory.inputs.update_tokens == 4 * whole.memory.inputs.update_tokens


@pytest.mark.parametrize(
    ("setting", "conflict"),
    [("max_staleness=2", "sampler=dynamic"), ("partial_rollout_tokens=4", "pipeline=one_step")],
)
def test_trial_refuses_what_the_run_would(setting, conflict, tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 0.1)
    assert f"{setting}: " in warm.refused(tmp_path, "trial=true", setting, conflict)
    assert f"with {setting}" in warm.passed(tmp_path, "trial=true", setting, "sampler=uniform")


def test_stale_run_has_a_report(tmp_path):
    options = ("max_staleness=2", "limits.max_responses=48", "report=true")
    assert "could not be written" not in warm.passed(tmp_path, *options)
    assert (tmp_path / "report.html").exists()
    assert sum(read_run(tmp_path).summary["token_fate"].values()) == pytest.approx(1)
