"""tests/INVARIANTS.md, "Invariants": they hold for every algorithm of conf/algo."""

import dataclasses
import functools
import pkgutil

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from rlzoo.algos import GRPO
from rlzoo.learning.losses import LossOutput, zero_without_advantage
from rlzoo.loop.step import training_groups
from rlzoo.models.policy import load_policy
from rlzoo.testing import check_algorithm
from rlzoo.types import Rollouts, Update
from tests.conftest import make_tiny_model
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import (
    ABLATIONS,
    EVERY,
    NAMES,
    build,
    each_kind,
    gradient,
    options_of,
    planned,
    prepared,
    train_all,
)

RAGGED = st.lists(st.integers(1, 5), min_size=2, max_size=5).map(tuple)


def other_teacher():
    teacher = load_policy("tiny")
    teacher.get_output_embeddings().weight.data *= 0.8
    return teacher


@pytest.mark.slow
@pytest.mark.sweep("grpo", "ppo", "iterative_dpo")
@pytest.mark.filterwarnings("error::rlzoo.testing.LawWarning")
@pytest.mark.parametrize("name", NAMES)
def test_algorithm_passes_check_algorithm(name):
    of_data = ("temperature", "max_response_tokens", "pad_token_id")
    options = {key: value for key, value in options_of(name).items() if key not in of_data}
    if name == "opd":
        options["teacher"] = other_teacher
    if name in ABLATIONS:  # The algorithm that it varies has the same state, and is resumed.
        options["skip"] = ["resume"]
    assert check_algorithm(pkgutil.resolve_name(options.pop("_target_")), **options) == {}


def mixed(sizes: tuple[int, ...] = (3, 1, 4, 2), seed: int = 0) -> Rollouts:
    """Recorded rollouts whose larger groups hold right and wrong ones."""
    rollouts = recorded_rollouts(sizes, seed)
    starts = torch.tensor((0, *sizes)).cumsum(0)[:-1]
    for start, size in zip(starts.tolist(), sizes, strict=True):
        if size > 1:
            rollouts.rewards[start], rollouts.rewards[start + 1] = 1.0, 0.0
    return judged(rollouts, rollouts.rewards)


def reordered(rollouts: Rollouts, order: list[int]) -> Rollouts:
    pick = lambda values: [values[i] for i in order]  # noqa: E731
    return dataclasses.replace(
        rollouts,
        group_ids=rollouts.group_ids[order],
        responses=pick(rollouts.responses),
        engine_logprobs=pick(rollouts.engine_logprobs),
        truncated=rollouts.truncated[order],
        rewards=rollouts.rewards[order],
        verdicts=rollouts.verdicts[order],
        scores={},
    )


def assert_same(actual: torch.Tensor, expected: torch.Tensor) -> None:
    assert expected.norm() > 1e-4
    assert (actual - expected).norm() / expected.norm() < 1e-5


@pytest.mark.parametrize("name", ["grpo", "iterative_dpo"])  # single responses, and pairs
@settings(max_examples=4, deadline=None)
@given(sizes=RAGGED.filter(lambda s: max(s) > 1), parts=st.integers(2, 8), seed=st.integers(0, 9))
@example(sizes=(1, 2), parts=2, seed=2)
def test_gradient_is_equal_for_any_number_of_microbatches(name, sizes, parts, seed):
    algo, rollouts = build(name), mixed(sizes, seed)
    whole, drift = gradient(algo, rollouts), 0.3
    if not whole.any():  # every response lies beyond its clip: drift to where none clips it
        drift = -0.3
        whole = gradient(algo, rollouts, drift=drift)
    assert_same(gradient(algo, rollouts, parts, drift), whole)


@pytest.mark.quick("grpo", "iterative_dpo", "opd", "ppo", "raft")
@pytest.mark.sweep
@EVERY
def test_the_gradient_does_not_depend_on_the_order_of_rollouts(name):
    algo, rollouts = build(name), mixed()
    order = [7, 2, 9, 0, 3, 6, 1, 4, 8, 5]
    if name == "iterative_dpo":  # among equals the first is paired: keep the order within groups
        order = [4, 5, 6, 7, 8, 9, 3, 0, 1, 2]
    assert_same(gradient(algo, reordered(rollouts, order)), gradient(algo, rollouts))


@each_kind
def test_every_rank_makes_the_same_plan_and_keeps_its_own_part(name):
    algo, rollouts = build(name, updates=2), mixed()
    prepared(algo, rollouts)
    whole = planned(algo, rollouts)
    parts = [planned(algo, rollouts, rank=rank, world_size=3) for rank in range(3)]
    for update, batch in enumerate(whole):
        shares = [part[update] for part in parts]
        assert all(share.divisor == batch.divisor for share in shares)
        for tensor in ("weights", "advantages"):
            total = sum(float(getattr(share, tensor).double().sum()) for share in shares)
            assert total == pytest.approx(float(getattr(batch, tensor).double().sum()), abs=1e-5)


@each_kind
@settings(max_examples=5, deadline=None)
@given(sizes=RAGGED, seed=st.integers(0, 99), far=st.sampled_from([50.0, 1000.0]))
def test_nothing_becomes_infinite_however_far_the_old_policy_is(name, sizes, seed, far):
    result = gradient(build(name), recorded_rollouts(sizes, seed), drift=far)
    assert result.isfinite().all()


@each_kind
@pytest.mark.parametrize("reward", [0.0, 1.0])
def test_groups_without_contrast_have_finite_gradients(name, reward):
    rollouts = recorded_rollouts((1, 4, 1))
    judged(rollouts, reward)
    assert gradient(build(name), rollouts).isfinite().all()


NEEDS_CONTRAST = [
    *("grpo", "dr_grpo", "dapo", "gspo", "cispo", "rloo", "reinforce_pp_baseline"),
    *("reinforce_mean_zero", "reinforce_rej", "reinforce_rej_std", "iterative_dpo"),
    *("sapo", "dppo", "gdpo", "gigpo", "maxrl", "luffy", "treerl", "vineppo"),
]


@pytest.mark.quick("grpo", "iterative_dpo")
@pytest.mark.sweep
@pytest.mark.parametrize("reward", [0.0, 1.0])
@pytest.mark.parametrize("name", NEEDS_CONTRAST)
def test_groups_without_contrast_have_no_gradient_with_baseline(name, reward):
    rollouts = recorded_rollouts((1, 4, 3))
    judged(rollouts, reward)
    algo = build(name, overlong_buffer=0.0)
    assert not gradient(algo, rollouts).any()


@pytest.mark.slow
def test_the_list_of_methods_that_need_contrast_is_complete():
    rollouts = recorded_rollouts((4, 3))
    judged(rollouts, 1.0)
    silent = {n for n in NAMES if not gradient(build(n, overlong_buffer=0.0), rollouts).any()}
    assert silent == {*NEEDS_CONTRAST, "reinforce_no_all_correct", "hdpo"}


WITHOUT_GROUPS = ["raft", "raft_pp", "raft_pp_no_clip", "reinforce"]


@pytest.mark.parametrize("name", WITHOUT_GROUPS)
def test_rollout_of_weight_two_counts_twice(name):
    algo, rollouts = build(name), mixed()
    copies = [0, 0, 2, 3, 3, 4, 5, 6, 7, 8, 9]  # 0 and 3 twice, 1 left out
    weights = torch.ones(10)
    weights[[0, 3]], weights[1] = 2.0, 0.0
    weighted = dataclasses.replace(rollouts, weights=weights)
    assert_same(gradient(algo, weighted), gradient(algo, reordered(rollouts, copies)))


@pytest.mark.parametrize("attention", ["packed", "sdpa"])
def test_update_is_equal_without_passes_for_zero_advantages(attention):
    policy = functools.partial(make_tiny_model, spread=0.1, attention=attention)
    rollouts = judged(recorded_rollouts((3, 2, 3, 2)), [1.0, 0, 0, 1, 1, 1, 1, 0, 0, 0])
    algorithms = build("grpo", policy), train_all(build("grpo", policy))
    assert_same(*(gradient(algo, rollouts, parts=2) for algo in algorithms))


class WithPenalty(GRPO):
    def policy_loss(self, logprobs, batch):
        loss_sum, metrics = super().policy_loss(logprobs, batch)
        return LossOutput(loss_sum + (batch.weights * logprobs**2).sum(), metrics)


class Declared(GRPO):
    @zero_without_advantage
    def policy_loss(self, logprobs, batch):
        return super().policy_loss(logprobs, batch)


@pytest.mark.parametrize(
    "name, kind, changes, num_passes",
    [
        ("grpo", GRPO, {}, 3),
        ("grpo", Declared, {}, 3),
        ("grpo", WithPenalty, {}, 5),
        ("grpo", GRPO, {"kl_coef": 0.1}, 5),
        ("grpo", GRPO, {"entropy_coef": 0.1}, 5),
        ("raft", None, {"rejected": "zero"}, 2),
        ("ppo", None, {}, 5),
    ],
)
def test_responses_without_gradient_need_no_pass(name, kind, changes, num_passes):
    algo = build(name, **changes)
    algo.__class__ = kind or type(algo)
    rollouts = judged(recorded_rollouts((2, 3)), [0.0, 0.0, 1.0, 1.0, 0.0])
    (batch,) = prepared(algo, rollouts)
    assert int(batch.response_mask.any(1).sum()) == num_passes
    assert sum(len(x) > 0 for x in rollouts.scores["old_logprobs"]) == num_passes
    assert batch.divisor == rollouts.lengths.sum()


def test_means_include_responses_without_a_pass():
    rollouts = judged(recorded_rollouts((2, 3)), [0.0, 0.0, 1.0, 1.0, 0.0])
    means = []
    for algo in (build("grpo"), train_all(build("grpo"))):
        (batch,) = prepared(algo, rollouts)
        algo.training_step(Update([batch]), 0)
        means.append(algo.means.compute())
        if len(means) == 1:
            entropy = (batch.weights * algo.logprob_passes.forward_scores(batch)["entropy"]).sum()
            entropy += rollouts.lengths[:2].sum()  # the engine's -log p is 1 for each token
    assert means[0]["loss"] == pytest.approx(means[1]["loss"])
    assert abs(means[1]["loss"]) > 0.01
    assert means[0]["entropy"] == pytest.approx(float(entropy / rollouts.lengths.sum()))


@each_kind
@pytest.mark.parametrize("passes, updates", [(1, 3), (2, 2)])
def test_every_pass_trains_every_unit_once(name, passes, updates):
    algo, rollouts = train_all(build(name, passes=passes, updates=updates)), mixed()
    batches = prepared(algo, rollouts, parts=2)
    assert len(batches) >= passes * updates
    trained = sorted(i for unit in training_groups(algo, rollouts) for i in unit)
    expected = int(rollouts.lengths[trained].sum()) * passes
    assert sum(int(batch.response_mask.sum()) for batch in batches) == expected


@each_kind
def test_kl_and_entropy_enter_the_loss_with_their_weights(name):
    rollouts = mixed()
    changes = {"kl_coef": 0.5, "entropy_coef": 0.25}
    plain, added = train_all(build(name)), build(name, **changes)
    references = [algo.frozen["ref"] for algo in (plain, added) if "ref" in algo.frozen]
    for parameter in (p for reference in references for p in reference.parameters()):
        parameter.data *= 0.7  # a reference that differs
    (batch,), (same,) = prepared(added, rollouts), prepared(plain, mixed())
    batch.old_logprobs = same.old_logprobs = 0.9 * batch.engine_logprobs
    metrics = added.total_loss(added.logprob_passes.forward_scores(batch), batch).metrics
    base = plain.total_loss(plain.logprob_passes.forward_scores(same), same).metrics["loss"]
    expected = base + 0.5 * metrics["ref_kl"] - 0.25 * metrics["entropy"]
    assert metrics["ref_kl"] > 0.01 and metrics["entropy"] > 0.01
    torch.testing.assert_close(metrics["loss"], expected, rtol=1e-4, atol=1e-5)
