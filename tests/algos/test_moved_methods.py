"""Calls and overrides of the methods that are functions."""

from importlib import import_module

import pytest
import torch

from rlzoo.algos import GRPO
from rlzoo.algos.flops import training_flops
from rlzoo.compatibility import OldNameWarning
from rlzoo.loop.updates import (
    begin_step,
    compute_advantages,
    compute_scores,
    make_updates,
    training_groups,
)
from rlzoo.types import Prompt, Rollouts

FUNCTIONS = {  # by the name of the method
    "begin_step": begin_step,
    "training_groups": training_groups,
    "credit": compute_advantages,
    "score": compute_scores,
    "plan_updates": make_updates,
    "training_flops": training_flops,
}


def two_responses() -> Rollouts:
    return Rollouts(
        prompts=[Prompt("0", "", "", token_ids=(0,))],
        group_ids=torch.zeros(2, dtype=torch.long),
        responses=[torch.zeros(1, dtype=torch.long)] * 2,
        engine_logprobs=[torch.zeros(1)] * 2,
        truncated=torch.zeros(2, dtype=torch.bool),
        rewards=torch.tensor([1.0, 0.0]),
        verdicts=torch.tensor([1, 0], dtype=torch.int8),
        policy_version=0,
        rollout_step=0,
    )


def test_a_call_of_a_moved_method_works_and_warns():
    with pytest.warns(OldNameWarning, match="is now rlzoo.loop.updates.training_groups"):
        groups = GRPO("tiny").training_groups(two_responses())
    assert groups == [[0], [1]]


@pytest.mark.parametrize(("name", "function"), FUNCTIONS.items())
def test_an_override_is_called_and_warns(name, function):
    own = type("Own", (GRPO,), {name: lambda self, rollouts: rollouts})
    with pytest.warns(OldNameWarning, match=f"Overriding Own.{name}"):
        assert function(own("tiny"), "rollouts") == "rollouts"


def test_an_override_may_call_super():
    class FirstOnly(GRPO):
        def training_groups(self, rollouts):
            return super().training_groups(rollouts)[:1]

    with pytest.warns(OldNameWarning):
        assert training_groups(FirstOnly("tiny"), two_responses()) == [[0]]


@pytest.mark.parametrize("name", sorted(FUNCTIONS.keys() - {"training_flops"}))
@pytest.mark.filterwarnings("ignore::rlzoo.compatibility.OldNameWarning")
def test_functions_of_the_module_planning_are_found(name):
    from rlzoo.loop import planning

    assert getattr(planning, name) is FUNCTIONS[name]
    assert getattr(import_module("rlzoo.loop.planning"), name) is FUNCTIONS[name]
