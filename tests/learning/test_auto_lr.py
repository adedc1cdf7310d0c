"""The rule of `lr="auto"`, on a policy whose KL is a known function of the rate."""

import math
import random
from functools import partial

import pytest
import torch
from torch.optim import lr_scheduler

from rlzoo import GRPO
from rlzoo.errors import UserError
from rlzoo.learning.auto_lr import START_LR, AutoLR, PolicyChange, target_share
from rlzoo.learning.group_schedules import set_peak_lr
from rlzoo.learning.optimization import learning_rates
from rlzoo.loop.run_record import algorithm_node
from rlzoo.loop.supervised import SFT

TARGET = 0.03


@pytest.mark.parametrize(
    "step, length, share", [(1, 0, 0.25), (4, 5, 0.15), (16, 25, 0.015), (1, 16_000, 0.01)]
)
def test_target_falls_with_steps_and_length_within_bounds(step, length, share):
    assert target_share(step, length) == pytest.approx(share)


@pytest.mark.parametrize("schedule", [1.0, 0.3])
@pytest.mark.parametrize("best", [2e-7, 3e-6, 1e-4, 1e-1])
def test_rate_is_found_through_noise_without_a_large_step(best, schedule):
    rng = random.Random(0)
    auto = AutoLR()
    rates = []
    for _ in range(40):
        kl = TARGET * 0.2 * (schedule * auto.lr / best) ** 2 * rng.lognormvariate(0, 0.5)
        auto.update(PolicyChange(kl, 0.2), TARGET, schedule)
        rates.append(auto.lr / best)
    assert max(rates) < 2 and min(rates[8:]) > 0.5


@pytest.mark.parametrize("kl, schedule", [(0.0, 0.0), (math.nan, 1.0), (math.inf, 1.0)])
def test_step_without_update_or_number_is_ignored(kl, schedule):
    auto = AutoLR()
    auto.update(PolicyChange(kl, 0.2), TARGET, schedule)
    assert auto == AutoLR()


@pytest.mark.parametrize("warm_up", [1, 4, 30])
@pytest.mark.parametrize("best", [2e-5, 5e-5, 2e-4, 5e-4])
def test_change_that_rounding_hides_leads_to_no_large_step(best, warm_up):
    auto = AutoLR()
    rounding = TARGET / 3
    for step in range(1, 60):
        schedule = min(1, step / warm_up)
        assert schedule * auto.lr < 3 * best
        kl = TARGET * (schedule * auto.lr / best) ** 2
        auto.update(PolicyChange(kl if kl > rounding else 0.0, 1.0, rounding), TARGET, schedule)
    assert auto.lr == pytest.approx(best, rel=0.1)


def test_target_is_never_below_the_rounding():
    auto = AutoLR()
    auto.update(PolicyChange(kl=1e-3, entropy=1e-4, rounding=1e-3), TARGET, 1.0)
    assert auto.lr == START_LR


@pytest.mark.parametrize("seed", range(5))
def test_rate_of_a_deterministic_policy_falls_only_for_a_real_change(seed):
    rng = random.Random(seed)
    for _ in range(100):
        auto = AutoLR(is_searching=rng.random() < 0.5)
        entropy = 10 ** rng.uniform(-14, -2)
        noise = rng.choice([0.0, 10 ** rng.uniform(-17, -6)])
        rounding = rng.choice([0.0, 1e-7])
        auto.update(PolicyChange(noise, entropy, rounding, is_deterministic=True), TARGET, 1.0)
        assert auto.lr == START_LR
        auto.update(PolicyChange(0.1, entropy, rounding, is_deterministic=True), TARGET, 1.0)
        assert auto.lr < START_LR


def warm_up_then_cosine(optimizer):
    parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, 9)]
    return lr_scheduler.SequentialLR(optimizer, parts, [5])


SCHEDULES = {
    "lambda": partial(lr_scheduler.LambdaLR, lr_lambda=lambda update: 1 / (update + 2)),
    "step": partial(lr_scheduler.StepLR, step_size=2),
    "cosine": partial(lr_scheduler.CosineAnnealingLR, T_max=12),
    "one_cycle": partial(lr_scheduler.OneCycleLR, max_lr=1.0, total_steps=12),
    "sequential": warm_up_then_cosine,
}


@pytest.mark.parametrize("name", SCHEDULES)
def test_schedule_multiplies_the_new_rate_and_critic_keeps_its_own(name):
    def build():
        groups = [{"name": x, "params": [torch.zeros(1)]} for x in ("policy", "critic")]
        schedule = SCHEDULES[name](torch.optim.SGD(groups, lr=1.0))
        learning_rates(schedule, 3)
        return schedule

    plain, changed = build(), build()
    set_peak_lr(changed.optimizer, [changed], 4.0)
    assert learning_rates(changed, 6) == pytest.approx([4 * x for x in learning_rates(plain, 6)])
    assert changed.optimizer.param_groups[1]["lr"] == plain.optimizer.param_groups[1]["lr"]


@pytest.mark.parametrize(
    "arguments",
    [
        {"lr": "auto"},
        {"lr": "auto", "optimizer": torch.optim.SGD},
        {"optimizer": partial(torch.optim.SGD, lr="auto")},
    ],
)
def test_auto_is_recorded_and_the_optimizer_gets_a_number(arguments):
    algo = GRPO("tiny", **arguments)
    assert algo.hparams["lr"] == algorithm_node(algo)["optimizer"]["lr"] == "auto"
    assert algo.optimizer_factory([torch.zeros(1)]).defaults["lr"] == START_LR
    with pytest.raises(UserError, match="lr"):
        SFT("tiny", **arguments)


def test_auto_beside_a_fixed_rate_is_refused():
    with pytest.raises(UserError, match="Set only one"):
        GRPO("tiny", partial(torch.optim.SGD, lr=0.1), lr="auto")


@pytest.mark.parametrize(("teacher_kl", "rises"), [(1.0, True), (1e-4, False), (0.0, False)])
def test_step_is_shorter_than_the_way_to_the_teacher(teacher_kl, rises):
    auto = AutoLR()
    auto.update(PolicyChange(kl=1e-4, entropy=0.2, teacher_kl=teacher_kl), share=0.05, schedule=1)
    assert (auto.lr > START_LR) == rises and auto.lr > 0
