"""`trial=true` advises `max_staleness` only where episodes are slow and the run can have it."""

import re
import time

import pytest

from rlzoo.cli.plan_work import Work
from rlzoo.cli.staleness_trial import simulated_steps
from rlzoo.evaluation.report.diagnosis import diagnose
from rlzoo.evaluation.report.runs import read_run
from rlzoo.evaluation.report.staleness_gain import StepSeconds
from tests.helpers import warm

WORK = Work(
    10.0, 40, 40, 160, plans=10, pilots=0, reused=0, validations=2, validated=0, ended_by=""
)
STEP = StepSeconds(engine=1.0, idle=9.5, trainer=1.0)
EPISODES = [1.0, 2.0, 3.0, 9.0]
SLOW = (f"agent={__name__}.sleeps", "max_response_tokens=4", "callbacks.validation=null")
LONG = "limits.max_responses=640"


def sleeps(client, question):
    client.chat.completions.create(model="policy", messages=[{"role": "user", "content": question}])
    time.sleep(2.0)


@pytest.fixture(autouse=True)
def one_step_of_any_load(monkeypatch):
    """On a busy machine, the share of the sleep is smaller."""
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 0.1)
    monkeypatch.setattr("rlzoo.evaluation.report.staleness_gain.MIN_IDLE_SHARE", 0.0)
    monkeypatch.setattr("rlzoo.evaluation.report.staleness_gain.MIN_SPEEDUP", 1.001)


def test_simulated_steps_wait_for_their_own_slowest_episode():
    steps = simulated_steps([STEP], [EPISODES], WORK)
    assert len(steps) == 40 and {3.5, 9.5} <= {x.idle for x in steps} <= {1.5, 2.5, 3.5, 9.5}


def test_first_step_only_counts_if_there_is_no_other():
    steps = simulated_steps([STEP._replace(idle=50.0), STEP], [[], []], WORK)
    assert {step.idle for step in steps} == {9.5}


@pytest.mark.parametrize(
    ("changes", "drains"), [({}, 1), ({"validations": 5}, 4), ({"pilots": 80}, 10)]
)
def test_validations_and_pilots_drain_the_queue(changes, drains):
    steps = simulated_steps([STEP], [EPISODES], WORK._replace(**changes))
    assert sum(step.drains for step in steps) == drains


@pytest.mark.slow
def test_trial_advises_it_unless_the_run_would_be_refused(tmp_path):
    output = warm.passed(tmp_path, "trial=true", *SLOW, LONG, "sampler=uniform")
    assert re.search(r"\nAdd: .*max_staleness=[137]", output), output
    in_rounds = ("sampler=dynamic", "sampler.max_rounds=2")
    assert "max_staleness" not in warm.passed(tmp_path, "trial=true", *SLOW, LONG, *in_rounds)


@pytest.mark.slow
def test_trial_predicts_the_gain_of_the_setting_or_refuses_it(tmp_path):
    options = ("trial=true", *SLOW, LONG, "max_staleness=2")
    output = warm.passed(tmp_path, *options, "sampler=uniform")
    assert re.search(r"on-policy.* With max_staleness=2, .* \d\.\d times as fast", output), output
    assert not re.search("Add: .*max_staleness", output)
    assert "max_staleness=2: Dynamic" in warm.refused(tmp_path, *options, "sampler=dynamic")


@pytest.mark.slow
@pytest.mark.parametrize(("algo", "is_advised"), [("grpo", True), ("iterative_dpo", False)])
def test_report_advises_it_unless_the_run_would_be_refused(algo, is_advised, tmp_path):
    warm.passed(tmp_path, *SLOW, "sampler=uniform", f"algo={algo}")
    fixes = [finding.fix for finding in diagnose(read_run(tmp_path))]
    assert any("max_staleness=1" in fix for fix in fixes) == is_advised


@pytest.mark.slow
def test_stale_run_has_a_report_without_the_advice(tmp_path):
    options = ("max_staleness=2", "limits.max_responses=48", "report=true")
    assert "could not be written" not in warm.passed(tmp_path, *SLOW, *options)
    run = read_run(tmp_path)
    assert len(run.values("logprob_gap/mean")) < len(run.values("reward")) == 3
    assert (tmp_path / "report.html").exists()
    assert not any("max_staleness" in finding.fix for finding in diagnose(run))
    assert sum(run.summary["token_fate"].values()) == pytest.approx(1)
