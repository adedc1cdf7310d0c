"""Rewards that `extend_rollouts` assigns, and those that it passes to `generate`."""

import copy
import io
from dataclasses import replace
from functools import partial
from operator import iadd, setitem

import numpy as np
import pytest
import torch

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.rollouts.call_rewards import CallRewards
from rlzoo.types import Rollouts
from tests.loop.extension.counting import A, Steps, extended, group_size

FIRST = torch.tensor([True, False])
INDEX = torch.tensor([0])
# Ways to give the first of two responses, or both, the reward x
ASSIGN_FIRST = {
    "item": lambda r, x: setitem(r.rewards, 0, x),
    "mask": lambda r, x: setitem(r.rewards, FIRST, x),
    "list of indices": lambda r, x: setitem(r.rewards, [0], x),
    "slice": lambda r, x: r.rewards[:1].fill_(x),
    "view": lambda r, x: setitem(r.rewards.view(1, 2), (slice(None), 0), x),
    "data": lambda r, x: setitem(r.rewards.data, 0, x),
    "iteration": lambda r, x: next(iter(r.rewards)).fill_(x),
    "masked_fill_": lambda r, x: r.rewards.masked_fill_(FIRST, x),
    "index_fill_": lambda r, x: r.rewards.index_fill_(0, INDEX, x),
    "scatter_": lambda r, x: r.rewards.scatter_(0, INDEX, x),
    "masked_fill": lambda r, x: setattr(r, "rewards", r.rewards.masked_fill(FIRST, x)),
    "where": lambda r, x: setattr(r, "rewards", torch.where(FIRST, x, r.rewards)),
}
ASSIGN_BOTH = {
    "tensor": lambda r, x: setattr(r, "rewards", torch.full((2,), x)),
    "integers": lambda r, x: setattr(r, "rewards", torch.full((2,), int(x))),
    "list": lambda r, x: setattr(r, "rewards", [x, x]),
    "array": lambda r, x: setattr(r, "rewards", np.full(2, x)),
    "formula": lambda r, x: setattr(r, "rewards", 0 * r.rewards + x),
    "sum": lambda r, x: iadd(r.rewards, x - 2),
    "clamp_": lambda r, x: r.rewards.clamp_(x, x),
    "out": lambda r, x: torch.mul(torch.ones(2), x, out=r.rewards),
}
COPIES = [
    replace,
    copy.deepcopy,
    lambda r: r.at([1, 0]).at([1, 0]),
    lambda r: Rollouts.join([r.at(FIRST), r.at(~FIRST)]),
]


@pytest.mark.slow
@pytest.mark.parametrize("way", ASSIGN_FIRST | ASSIGN_BOTH)
@pytest.mark.parametrize("value", [0.0, 2.0])  # 2 is the score before the groups are joined
def test_assigned_reward_stays(way, value):
    def hook(copied, own, generator):
        more = copied(generator.generate([A], 2))
        (ASSIGN_FIRST | ASSIGN_BOTH)[way](more, value)
        return Rollouts.join([own, copied(more)])

    steps = Steps(group_size)
    for copied in COPIES:
        rewards = steps.step(partial(hook, copied)).rewards
        assert rewards.tolist() == [4, 4, value, value if way in ASSIGN_BOTH else 4, 2, 2]
        assert type(rewards) is torch.Tensor and rewards.dtype == torch.float32


TENSOR_COPIES = {
    "clone": lambda x: x.clone(),
    "torch.clone": lambda x: torch.clone(input=x),
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "cast": lambda x: x.detach().double().to("cpu", torch.float32),
    "cat": lambda x: torch.cat([x[:1], x[1:]]),
    "concat": lambda x: torch.concat([x[:1], x[1:]]),
    "concatenate": lambda x: torch.concatenate(tensors=x.split(1)),
    "stack": lambda x: torch.stack([*x]),
    "flip": lambda x: x.flip(0).roll(1),
    "gather": lambda x: x.repeat(2).gather(0, torch.tensor([2, 1])),
    "index_select": lambda x: x.index_select(0, torch.arange(2)),
    "reshape": lambda x: x.expand(2, 2).reshape(4)[2:],
    "where": lambda x: torch.where(torch.zeros(2, dtype=torch.bool), 9.0, x),
    "copy_": lambda x: torch.zeros_like(x).copy_(x),
    "new_zeros": lambda x: x.new_zeros(2).index_copy_(0, torch.arange(2), x),
    "new tensor": lambda x: torch.empty(2).copy_(x),
}


@pytest.mark.slow
@pytest.mark.parametrize("value", [0.0, 2.0])
def test_copies_assign_no_other_reward(value):
    def hook(before, after, own, generator):
        more = generator.generate([A], 2)
        rewards = TENSOR_COPIES[before](more.rewards)
        rewards[0] = value
        more.rewards = TENSOR_COPIES[after](rewards)
        return Rollouts.join([own, more])

    steps = Steps(group_size)
    for names in zip(TENSOR_COPIES, reversed(TENSOR_COPIES), strict=True):
        assert steps.step(partial(hook, *names)).rewards.tolist() == [4, 4, value, 4, 2, 2], names


def test_scores_of_other_responses_and_writes_of_numpy_stay():
    def hook(own, generator):
        own.rewards.numpy()[0] = 7
        return Rollouts.join([own, replace(generator.generate([A], 2), rewards=own.rewards[2:])])

    assert extended(hook, group_size).rewards.tolist() == [7, 4, 2, 2, 2, 2]


def test_reading_and_saving_rewards_assigns_none():
    def hook(own, generator):
        own.rewards.clone().zero_()
        own.rewards[[0, 1]].zero_()
        torch.zeros(4).copy_(own.rewards)
        assert f"{own.rewards[0]:.1f} {own.rewards[:1]}" == "2.0 tensor([2.])"
        file = io.BytesIO()
        torch.save(own.rewards, file)
        assert torch.load(io.BytesIO(file.getvalue()), weights_only=True).tolist() == [2] * 4
        return Rollouts.join([own, generator.generate([A], 1)])

    assert extended(hook, group_size).rewards.tolist() == [3, 3, 3, 2, 2]


def test_assigned_reward_stays_when_stored_responses_join():
    def hook(own, generator):
        own.rewards[0] = -1.0
        return own

    steps = Steps(group_size)
    rollouts = steps.step(hook)
    stored = rollouts.from_stored([rollouts.store(0), rollouts.store(1)])
    steps.inner.score_groups([rollouts, stored])
    assert rollouts.rewards.tolist() == [-1, 4, 2, 2] and stored.rewards.tolist() == [-1, 4]


class Closable:
    """A reward that cannot be used or closed once it is closed."""

    opened = set()

    def __init__(self, score=1.0):
        self.score = score
        self.opened.add(self)

    def __call__(self, completions, step=0):
        return [self.score if self in self.opened else -99.0] * len(completions)

    def close(self):
        self.opened.remove(self)


@pytest.fixture
def opened():
    Closable.opened.clear()
    return Closable.opened


def score_with(steps, reward):
    return steps.step(lambda _, generator: generator.generate([A], 1, reward=reward)).rewards


CHOICES = {  # each gives the reward `step`
    "name and closure": lambda step: [f"{__name__}.Closable", lambda completions: [step - 1.0]],
    "nested class": lambda step: [(Closable, lambda completions: [step - 1.0])],
    "new object": Closable,
    "new class": lambda step: type("Local", (Closable,), {})(step),
    "changing node": lambda step: {"_target_": f"{__name__}.Closable", "score": step},
}


@pytest.mark.slow
@pytest.mark.parametrize("choice", CHOICES)
def test_rewards_of_calls_do_not_pile_up(choice, opened):
    steps = Steps()
    for step in range(3):
        assert score_with(steps, CHOICES[choice](step)) == step
        assert len(opened) == 1
    steps.generator.close()
    assert not opened


@pytest.mark.slow
@pytest.mark.parametrize("use", ["with pauses", "in new wrappers", "alternately"])
def test_reward_that_is_used_again_stays_open(use, opened):
    steps = Steps()
    reward = Closable()
    if use == "alternately":
        steps.algo.judges = {"first": reward, "second": Closable()}
        choices = [*steps.algo.judges.values(), reward]
    elif use == "with pauses":
        choices = [reward, None, reward]
    else:
        choices = [partial(reward, step=step) for step in range(3)]
    assert [score_with(steps, choice) for choice in choices][-1] == 1
    steps.generator.close()
    assert not opened


def test_generator_leaves_the_reward_of_the_run_open(opened):
    reward = Closable()
    steps = Steps(reward)
    score_with(steps, reward)
    score_with(steps, Closable())
    steps.generator.close()
    assert opened == {reward}


def test_close_goes_on_after_a_failure(opened, caplog):
    steps = Steps()
    rewards = [Closable() for _ in range(3)]
    score_with(steps, rewards)
    rewards[1].close()
    steps.generator.close()
    assert not opened and "Closable raised KeyError" in caplog.text


class AsyncClient:
    is_closed = False

    def __call__(self, completions):
        return [0.0] * len(completions)

    async def close(self):
        self.is_closed = True


def test_async_close_of_a_call_reward_is_awaited():
    rewards, client = CallRewards(as_reward(AsyncClient())), AsyncClient()
    rewards.get(client)
    rewards.close()
    assert client.is_closed


def test_method_as_a_call_reward_is_built_once():
    rewards, client = CallRewards(as_reward(AsyncClient())), AsyncClient()
    assert rewards.get(client.__call__) is rewards.get(client.__call__)


def test_held_mapping_stays_open_as_a_call_reward():
    class Holder:
        def __init__(self):
            self.reward = {"_target_": f"{__name__}.AsyncClient"}

    algo = Holder()
    rewards = CallRewards(as_reward(AsyncClient()))
    built = rewards.get(algo.reward)
    rewards.end_step(algo)
    rewards.get(AsyncClient())
    rewards.end_step(algo)
    assert rewards.get(algo.reward) is built
