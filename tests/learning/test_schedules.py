"""Learning-rate schedules: the first update trains, and a schedule that does not fit the run is
reported before it starts."""

from functools import partial

import pytest
import torch
import transformers
from torch.optim.lr_scheduler import CosineAnnealingLR, OneCycleLR

from rlzoo.algos import GRPO
from rlzoo.config import composition as configuration
from rlzoo.config.composition import compose_config
from rlzoo.errors import UserError
from rlzoo.launch.inputs import check_start
from rlzoo.launch.preflight import build_trial, check_schedule
from rlzoo.learning.optimization import (
    advance_schedule,
    build_schedule,
    for_auto_lr,
    get_constant_schedule_with_warmup,
    is_relative,
    learning_rates,
)

LR = 1e-4
RUN = ["limits.max_responses=3072"]  # 12 rollout steps of 4 updates


def composed(overrides):
    with configuration.hydra_config(["run_dir=unused", *overrides]) as cfg:
        return cfg


def optimizer():
    return torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=LR)


def shares(factory, updates, start=0):
    """Learning rate of each update as a share of what was set."""
    schedule = build_schedule(factory, optimizer())
    advance_schedule(schedule, start)
    return [rate / LR for rate in learning_rates(schedule, updates)]


def test_the_first_update_of_a_warm_up_trains():
    warm_up = partial(transformers.get_constant_schedule_with_warmup, num_warmup_steps=4)
    assert shares(warm_up, 6) == pytest.approx([0.25, 0.5, 0.75, 1, 1, 1])


def test_decaying_learning_rate_is_that_of_the_library():
    linear = partial(
        transformers.get_linear_schedule_with_warmup, num_warmup_steps=2, num_training_steps=6
    )
    assert shares(linear, 6) == pytest.approx([0.5, 1, 1, 0.75, 0.5, 0.25])


def test_schedules_that_begin_above_zero_are_unchanged():
    cosine = partial(CosineAnnealingLR, T_max=4)
    assert shares(cosine, 4) == pytest.approx([1, 0.853553, 0.5, 0.146447], abs=1e-6)


def test_cosine_stays_at_its_minimum_after_its_end():
    """algo=sft with limits.max_updates=120 makes 150 updates."""
    settings = {"num_warmup_steps": 100, "num_training_steps": 120, "min_lr_rate": 0.02}
    cosine = partial(transformers.get_cosine_with_min_lr_schedule_with_warmup, **settings)
    rates = shares(cosine, 150)
    assert rates[:120] == shares(lambda optimizer: cosine(optimizer), 120)
    assert rates[120:] == pytest.approx([0.02] * 30)
    short = partial(cosine, num_training_steps=60)  # it ends within the warm-up
    assert shares(short, 104)[98:] == pytest.approx([0.99, 1, 1, 0.02, 0.02, 0.02])
    cycles = partial(cosine, num_cycles=1)
    assert shares(cycles, 150) == shares(lambda optimizer: cycles(optimizer), 150)


def test_a_schedule_continues_where_it_was():
    cosine = partial(
        transformers.get_cosine_schedule_with_warmup, num_warmup_steps=2, num_training_steps=8
    )
    assert shares(cosine, 5, start=3) == shares(cosine, 8)[3:]


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings, message",
    [
        (["num_warmup_steps=100000"], "never exceeds 4.8e-08"),
        (["_target_=transformers.get_cosine_schedule_with_warmup", "num_warmup_steps=0",
          "num_training_steps=4"], "falls to 0 at update 5 and rises again"),
        (["_target_=transformers.get_linear_schedule_with_warmup", "num_warmup_steps=0",
          "num_training_steps=40"], "is 0 in 8 of them"),
    ],
)  # fmt: skip
def test_a_schedule_that_does_not_fit_the_run_is_reported(settings, message, caplog):
    check_schedule(composed([*RUN, *(f"++algo.scheduler.{key}" for key in settings)]))
    assert message in caplog.text and "48 updates" in caplog.text


def test_a_schedule_that_fits_gives_no_warning(caplog):
    check_schedule(composed(RUN))
    whole = ["+algo.scheduler.num_training_steps=48", "algo.scheduler.num_warmup_steps=4"]
    linear = "algo.scheduler._target_=transformers.get_linear_schedule_with_warmup"
    check_schedule(composed([*RUN, linear, *whole]))
    assert not caplog.text


def test_a_schedule_that_ends_before_the_run_is_refused():
    one_cycle = "{_target_: torch.optim.lr_scheduler.OneCycleLR, _partial_: true, max_lr: 1e-4"
    cfg = composed([*RUN, "~algo.scheduler", f"+algo.scheduler={one_cycle}, total_steps: 3}}"])
    with pytest.raises(UserError, match="ends after 3 updates.*the run makes up to 48"):
        check_schedule(cfg)
    assert len(learning_rates(OneCycleLR(optimizer(), LR, total_steps=3), 3)) == 3


def test_length_of_a_run_with_a_token_limit_is_not_guessed(caplog):
    check_schedule(composed(["limits.max_tokens=3000", "algo.scheduler.num_warmup_steps=1000"]))
    assert not caplog.text


@pytest.mark.parametrize(("algo", "is_refused"), [("grpo", True), ("ppo", False)])
def test_schedule_may_have_a_rate_for_each_group(algo, is_refused):
    target = "_target_: torch.optim.lr_scheduler.OneCycleLR, _partial_: true, _convert_: all"
    schedule = f"+algo.scheduler={{{target}, max_lr: [1e-4, 1e-3], total_steps: 50}}"
    _, problems = build_trial(composed([f"algo={algo}", "~algo.scheduler", schedule]))
    assert bool(problems) == is_refused


class OwnParameters(GRPO):
    """A user's algorithm, which may train matrices only."""

    def build_models(self):
        super().build_models()
        for parameter in self.parameters():
            parameter.requires_grad_(parameter.ndim == 2)


def test_muon_is_refused_only_for_whole_models():
    muon = ["~algo.optimizer", "+algo.optimizer={_target_: torch.optim.Muon, _partial_: true}"]
    assert "2D" in build_trial(composed(muon))[1]["algo.optimizer"]
    assert not build_trial(composed([*muon, "model.lora={r: 4, alpha: 8}"]))[1]
    assert not build_trial(composed([*muon, f"algo._target_={__name__}.OwnParameters"]))[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings, warned",
    [
        (["lr=1"], "lr=1 "),
        (["lr=1e-12"], "lr=1e-12 "),
        (["algo=ppo", "critic_lr=1"], "algo.critic_lr=1 "),
        (["lr=2e-3"], ""),
        (["lr=0"], ""),  # measures without training
        (["lr=1", "algo.optimizer._target_=torch.optim.SGD", "~algo.optimizer.betas"], ""),
    ],
)
def test_a_learning_rate_that_trains_nothing_is_reported_once(settings, warned, caplog):
    check_start(compose_config([*settings, "run_dir=unused", "plan=true"], "train"))
    messages = [record.message for record in caplog.records]
    assert len(messages) == bool(warned) and all(warned in message for message in messages)


@pytest.mark.parametrize("num_warmup_steps", [0, 1, 3, 8])
def test_default_schedule_equals_that_of_transformers(num_warmup_steps):
    own, expected = (
        partial(schedule, num_warmup_steps=num_warmup_steps)
        for schedule in (
            get_constant_schedule_with_warmup,
            transformers.get_constant_schedule_with_warmup,
        )
    )
    assert shares(own, 10) == shares(expected, 10)
    assert own(optimizer()).state_dict() == expected(optimizer()).state_dict()
    assert is_relative(own)


def test_polynomial_schedule_ends_at_zero_under_auto_lr():
    function = transformers.get_polynomial_decay_schedule_with_warmup
    schedule = partial(function, num_warmup_steps=0, num_training_steps=4)
    assert shares(for_auto_lr(schedule), 6)[-1] == 0
    assert shares(for_auto_lr(partial(schedule, lr_end=LR / 2)), 6)[-1] == pytest.approx(0.5)
