"""`plan=true` and `trial=true` advise partial rollouts only where they save time."""

import pytest

from rlzoo.cli import plan
from rlzoo.cli.partial_gain import Gain, plan_note, steady_groups, trial_advice, trial_note
from tests.config.composed import compose
from tests.helpers.recorded import recorded_rollouts

GPUS = ("model=qwen25_math_15b", "trainer=gpu8", "plan=h100", "sampler=uniform")
SET = "datamodule.partial_rollout_tokens=768"


def planned(responses, *options):
    step = f"datamodule.responses_per_step={responses}"
    lengths = ("datamodule.max_response_tokens=3072", "datamodule.prompts_per_epoch=1024")
    return compose(*GPUS, step, *lengths, *options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "responses, advice", [(256, "older weights, add it."), (8192, ": leave it out.")]
)
def test_plan_advises_them_only_for_few_responses(responses, advice):
    *_, line = plan.plan_lines(planned(responses))
    assert line.startswith("With partial_rollout_tokens=768") and line.endswith(advice)


def test_advice_follows_the_middle_length():
    cfg = planned(256)
    assert plan_note(cfg, 768, [1.3, 0.9, 0.9]).endswith("leave it out.")
    assert plan_note(cfg, 768, [1.2, 1.3, 0.9]).endswith("add it.")


@pytest.mark.slow
def test_planned_hours_follow_the_setting():
    whole, cut = (plan.plan_run(planned(256, *options)) for options in ((), (SET,)))
    assert cut.speedups == whole.speedups
    speedup = plan.step_hours(whole.hours[0]) / plan.step_hours(cut.hours[0])
    assert speedup == pytest.approx(cut.speedups[0]) and 1.25 < speedup < 4
    assert cut.hours[0]["validation"] == whole.hours[0]["validation"]
    assert cut.memory.inputs.update_tokens == 4 * whole.memory.inputs.update_tokens


@pytest.mark.slow
def test_plan_does_not_advise_what_would_be_refused():
    assert "partial" not in "".join(plan.plan_lines(planned(256, "sampler=speed")))
    (refusal,) = plan.plan_run(planned(256, "sampler=speed", SET)).refusals
    assert "partial_rollout_tokens=768: Speed adds responses" in refusal


def test_trial_advises_by_the_measured_seconds():
    without, with_setting = planned(256), planned(256, SET)
    fast, slow, unknown = (Gain(768, 3000, 10.0, saved) for saved in (5.0, 1.0, None))
    assert trial_advice(without, fast)[0] == {"partial_rollout_tokens": 768}
    assert trial_advice(with_setting, slow)[0] == {"partial_rollout_tokens": None}
    assert trial_advice(without, slow) is trial_advice(with_setting, fast) is None
    assert trial_advice(without, unknown) is trial_advice(with_setting, unknown) is None
    assert trial_note(without, fast).endswith("instead of 3,000, and is 2.0 times as fast.")
    too_short = Gain(768, 30, 10.0, 0.0)
    assert trial_note(without, too_short) is None
    assert "gains nothing" in trial_note(with_setting, too_short)


def test_trial_generates_each_response_from_each_of_its_cuts():
    rollouts = recorded_rollouts()
    groups = steady_groups(rollouts, 3)
    expected = [start for n in rollouts.lengths.tolist() for start in (0, 3, 6) if start < n]
    assert sorted(r.length for group in groups for r in group.responses) == sorted(expected)
