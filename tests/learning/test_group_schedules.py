"""Each parameter group follows the schedule by the updates that have trained it."""

import random
from functools import partial

import pytest
import torch
import transformers
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, OneCycleLR, SequentialLR, StepLR

from rlzoo.learning.group_schedules import GroupSchedules, set_peak_lr
from rlzoo.learning.optimization import advance_schedule, build_schedule
from tests.helpers.toy_runs import LAST, train

RATES = {"policy": 0.1, "critic": 0.3}
FACTORIES = {
    "warmup": partial(transformers.get_constant_schedule_with_warmup, num_warmup_steps=8),
    "cosine": partial(CosineAnnealingLR, T_max=20),
    "cycle": partial(OneCycleLR, max_lr=0.5, total_steps=20),
    "sequence": lambda x: SequentialLR(x, [LinearLR(x, total_iters=3), StepLR(x, 2)], [3]),
}


def optimizer():
    groups = [{"name": name, "lr": lr, "params": [torch.zeros(1)]} for name, lr in RATES.items()]
    return torch.optim.AdamW(groups)


def resumed(schedule, factory, frozen):
    other = GroupSchedules(factory, optimizer(), lambda: frozen)
    other.optimizer.load_state_dict(schedule.optimizer.state_dict())
    other.load_state_dict(schedule.state_dict())
    return other


@pytest.mark.parametrize("kind", FACTORIES)
@pytest.mark.parametrize("seed", range(3))
def test_group_has_the_rate_of_its_own_updates(kind, seed):
    rng = random.Random(seed)
    factory = FACTORIES[kind]
    schedule = GroupSchedules(factory, optimizer(), tuple)
    counts = dict.fromkeys(RATES, 0)
    for _ in range(12):
        frozen = rng.sample([*RATES], rng.randrange(2))
        schedule = resumed(schedule, factory, frozen)
        advance_schedule(schedule, 1)
        for index, name in enumerate(RATES):
            counts[name] += name not in frozen
            single = build_schedule(factory, optimizer())
            advance_schedule(single, counts[name])
            expected, actual = (x.optimizer.param_groups[index] for x in (single, schedule))
            assert (actual["lr"], actual["betas"]) == (expected["lr"], expected["betas"])
    rebuilt = GroupSchedules(factory, optimizer(), tuple)
    rebuilt.advance(12, schedule.frozen_updates)
    assert rebuilt.get_last_lr() == schedule.get_last_lr()


def test_automatic_rate_reaches_the_policys_schedule():
    schedule = GroupSchedules(FACTORIES["warmup"], optimizer(), tuple)
    set_peak_lr(schedule.optimizer, [schedule], 0.2)
    advance_schedule(schedule, 8)
    assert schedule.get_last_lr() == pytest.approx([0.2, 0.3])


@pytest.mark.slow
@pytest.mark.sweep("weights")
@pytest.mark.parametrize("resume", ["exact", "weights"])
def test_policy_warms_up_after_the_critic(resume, tmp_path):
    settings = {"algo": "ppo", "algo.critic_warmup": 2, "lr": 8e-5, "critic_lr": 8e-5}
    train(tmp_path, 1, **settings)
    train(tmp_path, 3, ckpt_path="last", resume=resume, **settings)
    groups = torch.load(tmp_path / LAST)["optimizer_states"][0]["param_groups"]
    assert [group["lr"] for group in groups] == pytest.approx([3e-5, 7e-5])  # after 2 and 6 updates
