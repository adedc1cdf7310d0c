"""Calls and overrides of the methods that are functions."""

import warnings
from importlib import import_module
from itertools import product
from types import MethodType, SimpleNamespace

import pytest
import torch
from lightning.pytorch.plugins import Precision
from torch import nn

from rlzoo.algos import GRPO, PPO
from rlzoo.algos.base.flops import pass_flops, training_flops
from rlzoo.algos.base.microbatch import corrected_batch, microbatch_loss
from rlzoo.compatibility import OldNameWarning
from rlzoo.compatibility.moved_methods import Moved, MovedMethods
from rlzoo.config.assembly.connection import connect
from rlzoo.loop.updates import (
    begin_step,
    compute_advantages,
    compute_scores,
    make_updates,
    training_groups,
)
from rlzoo.types import Credit, Prompt, Rollouts
from rlzoo.utils.old_overrides import honors_override

FUNCTIONS = {  # by the name of the method
    "begin_step": begin_step,
    "training_groups": training_groups,
    "credit": compute_advantages,
    "score": compute_scores,
    "plan_updates": make_updates,
    "training_flops": training_flops,
    "pass_flops": pass_flops,
    "connect": connect,
    "microbatch_loss": microbatch_loss,
    "correct_off_policy": corrected_batch,
}
PARAMETERS = {  # as in the released versions
    **dict.fromkeys(("begin_step", "training_groups", "credit", "training_flops"), "rollouts"),
    "score": "rollouts, groups, on_progress",
    "plan_updates": "rollouts, groups, credit, rank, world_size",
    "pass_flops": "lengths, responses",
    "connect": "data",
    "microbatch_loss": "update, index",
    "correct_off_policy": "batch, logprobs",
}
PLACES = ("class", "parent", "mixin", "instance")
MOVED = sorted(name for name, x in vars(MovedMethods).items() if isinstance(x, Moved))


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


def method(parameters: str):
    return eval(f"lambda self, {parameters}: 'own'")


def renamed_parameters(name: str) -> str:
    return ", ".join(f"my_{x}" for x in PARAMETERS[name].split(", "))


def algorithm_with(name: str, member, place: str, is_used: bool) -> GRPO:
    """Returns an algorithm with a member. With `is_used`, its method `helper` reads the member."""
    helper = {"helper": eval(f"lambda self: self.{name}")} if is_used else {}
    bases = {
        "parent": lambda: (type("Parent", (GRPO,), {name: member}),),
        "mixin": lambda: (type("Mixin", (), {name: member}), GRPO),
    }.get(place, lambda: (GRPO,))
    with warnings.catch_warnings(action="ignore", category=OldNameWarning):
        algo = type("Own", bases(), helper | ({name: member} if place == "class" else {}))("tiny")
    if place == "instance":
        is_function = isinstance(member, type(method))
        setattr(algo, name, MethodType(member, algo) if is_function else member)
    return algo


@pytest.mark.quick("score")
@pytest.mark.parametrize("name", FUNCTIONS)
def test_an_override_is_called_and_warns(name):
    signatures = (PARAMETERS[name], renamed_parameters(name), "*args, **kwargs")
    cases = [*((x, False) for x in signatures), (PARAMETERS[name], True)]
    for (parameters, is_used), place in product(cases, PLACES):
        algo = algorithm_with(name, method(parameters), place, is_used)
        with pytest.warns(OldNameWarning, match=f"Overriding Own.{name}"):
            assert FUNCTIONS[name](algo, *PARAMETERS[name].split(", ")) == "own"


@pytest.mark.quick("score")
@pytest.mark.parametrize("name", FUNCTIONS)
@pytest.mark.filterwarnings("error::rlzoo.compatibility.OldNameWarning")
def test_own_member_is_not_taken_for_an_override(name):
    built_in = honors_override(name)(eval(f"lambda algo, {PARAMETERS[name]}: 'built in'"))
    members = (
        *(0.5, None, "mean", nn.Linear(1, 1), property(lambda self: 1 / 0), torch.sigmoid),
        *(method(""), method(f"{PARAMETERS[name]}, scale")),
    )
    cases = [*product(members, (False, True)), (method(renamed_parameters(name)), True)]
    for (member, is_used), place in product(cases, PLACES):
        algo = algorithm_with(name, member, place, is_used)
        assert built_in(algo, *PARAMETERS[name].split(", ")) == "built in", (member, place)


@pytest.mark.parametrize("hook", ["shape_rewards", "compute_advantages"])
@pytest.mark.filterwarnings("error::rlzoo.compatibility.OldNameWarning")
def test_credit_that_a_hook_calls_is_its_helper(hook):
    members = {"credit": method("rollouts"), hook: lambda self, rollouts: self.credit(rollouts)}
    algo = type("Own", (GRPO,), members)("tiny")
    assert isinstance(compute_advantages(algo, []), Credit)


@pytest.mark.quick("score")
@pytest.mark.parametrize("name", [*FUNCTIONS, *MOVED])
@pytest.mark.filterwarnings("error::rlzoo.compatibility.OldNameWarning")
def test_own_submodule_is_not_hidden_by_a_former_member(name):
    layer = nn.Linear(1, 1)
    assert algorithm_with(name, layer, "instance", is_used=True).helper() is layer


@pytest.mark.parametrize("place", ["class", "parent", "mixin"])
def test_old_hook_is_mapped_wherever_it_is_defined(place):
    scores = algorithm_with("piece_scores", method("batch"), place, is_used=False)
    assert scores.policy_scores(None) == "own"
    assert algorithm_with("units", method("rollouts"), place, is_used=False).select(None) == "own"
    assert type(algorithm_with("units", 64, place, is_used=False)).select is GRPO.select


def test_an_override_may_call_super():
    class FirstOnly(GRPO):
        def training_groups(self, rollouts):
            return super().training_groups(rollouts)[:1]

    with pytest.warns(OldNameWarning):
        assert training_groups(FirstOnly("tiny"), two_responses()) == [[0]]


@pytest.mark.parametrize(
    "name", [name for name, x in FUNCTIONS.items() if x.__module__ == "rlzoo.loop.updates"]
)
@pytest.mark.filterwarnings("ignore::rlzoo.compatibility.OldNameWarning")
def test_functions_of_the_module_planning_are_found(name):
    from rlzoo.loop import planning

    assert getattr(planning, name) is FUNCTIONS[name]
    assert getattr(import_module("rlzoo.loop.planning"), name) is FUNCTIONS[name]


@pytest.fixture(scope="module")
def built():
    algo = PPO("tiny", lr=1e-3, kl_coef=0.5, kl_estimator="k1", kl_in="reward", passes=3)
    algo.configure_model()
    optimizer = algo.configure_optimizers()["optimizer"]
    algo.trainer = SimpleNamespace(optimizers=[optimizer], precision_plugin=Precision())
    return algo


@pytest.mark.slow
@pytest.mark.parametrize("name", MOVED)
def test_moved_member_is_found_and_warns(name, built):
    with pytest.warns(OldNameWarning, match=f"PolicyAlgorithm.{name} is now"):
        getattr(built, name)


@pytest.mark.filterwarnings("ignore::rlzoo.compatibility.OldNameWarning")
def test_moved_members_keep_their_values(built):
    rollouts = two_responses()
    rollouts.scores = {"old_logprobs": [torch.ones(1)] * 2, "ref_logprobs": [torch.zeros(1)] * 2}
    assert (built.configured_lr, built.updates_per_step, built.model_path) == (1e-3, 12, "tiny")
    assert built.needs_reference_model and built.kl_in_reward and built.has_separate_critic
    assert built.side_models == [built.frozen["ref"]]
    assert built.excluded(rollouts).tolist() == [False, False]
    assert [float(x) for x in built.kl_penalties(rollouts)] == [0.5, 0.5]
    assert dict(built.named_weights()).keys() == dict(built.policy.named_parameters()).keys()
    assert built.check_update({"policy": 0.0}) == "empty"
    assert built.take_lr() == built.trainer.optimizers[0].param_groups[0]["lr"]


def test_former_declaration_becomes_a_trait():
    with pytest.warns(OldNameWarning, match="Own.splits_kl is now traits.splits_kl.$"):
        own = type("Own", (GRPO,), {"splits_kl": True})
    assert own("tiny").traits.splits_kl and not GRPO.traits.splits_kl
    with pytest.warns(OldNameWarning, match="rlzoo ignores the definition"):
        type("Own", (GRPO,), {"pads": property(lambda self: True)})


def test_override_of_a_part_of_the_loss_trains_on_all_responses():
    own = type("Own", (GRPO,), {"correct_off_policy": lambda self, batch, logprobs: batch})
    zeros = Credit([torch.zeros(1)] * 2, {})
    assert GRPO("tiny").logprob_passes.with_gradient([[0], [1]], zeros) == set()
    assert own("tiny").logprob_passes.with_gradient([[0], [1]], zeros) == {0, 1}
