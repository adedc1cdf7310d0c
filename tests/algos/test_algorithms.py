"""What makes each algorithm that algorithm: what it trains on, credits and minimises."""

import math

import pytest
import torch

from rlzoo.algos import PolicyAlgorithm
from rlzoo.errors import UserError
from rlzoo.loop.step import training_groups
from rlzoo.rewards.base import Verdict
from rlzoo.types import RolloutBatch
from tests.algos.scored_steps import step
from tests.helpers.overrides import refusal
from tests.helpers.recorded import recorded_rollouts
from tests.helpers.zoo import build, gradient, prepared, train_all

OUT = None  # does not train
TENSORS = (*RolloutBatch.ALWAYS, "old_logprobs")


def rows(batches: list[RolloutBatch]) -> list[int]:
    """The rollout in each row of the microbatches, in order."""
    kept = [batch for batch in batches if batch.response_mask.any()]
    return [int(i) for batch in kept for i in batch.engine_logprobs[:, 0]]


def credit(name: str, *groups: list[float], **changes: object) -> list[float | None]:
    """Each rollout's advantage, OUT if it does not train."""
    rollouts = step(*groups)
    batches = prepared(train_all(build(name, **changes)), rollouts)
    found: list[float | None] = [OUT] * len(rollouts)
    for i, advantage in zip(rows(batches), batches[0].advantages[:, 0].tolist(), strict=True):
        found[i] = round(advantage, 3)
    return found


ONE_OF_FOUR, SOLVED, UNSOLVED, ALONE = [1.0, 0.0, 0.0, 0.0], [1.0, 1.0], [0.0, 0.0], [1.0]
STD_OF_ONE_IN_FOUR = 1.0  # of rewards +1, -1, -1, -1, unbiased
NAMED = {
    "raft": [1, OUT, OUT, OUT, 1, 1, OUT, OUT, 1],
    "raft_pp": [1, OUT, OUT, OUT, 1, 1, OUT, OUT, 1],
    "reinforce": [1, -1, -1, -1, 1, 1, -1, -1, 1],
    "reinforce_mean_zero": [1.5, -0.5, -0.5, -0.5, 0, 0, 0, 0, 0],
    "reinforce_no_all_correct": [1, -1, -1, -1, OUT, OUT, -1, -1, OUT],
    "reinforce_no_all_wrong": [1, -1, -1, -1, 1, 1, OUT, OUT, 1],
    "reinforce_rej": [1, -1, -1, -1, OUT, OUT, OUT, OUT, OUT],
    "reinforce_rej_std": [*(x / STD_OF_ONE_IN_FOUR for x in (1, -1, -1, -1)), *[OUT] * 5],
    "grpo": [1.5, -0.5, -0.5, -0.5, 0, 0, 0, 0, 0],
    "gspo": [1.5, -0.5, -0.5, -0.5, 0, 0, 0, 0, 0],
    "cispo": [1.5, -0.5, -0.5, -0.5, 0, 0, 0, 0, 0],
    "dr_grpo": [0.75, -0.25, -0.25, -0.25, 0, 0, 0, 0, 0],
    "dapo": [1.5, -0.5, -0.5, -0.5, OUT, OUT, OUT, OUT, OUT],
    "rloo": [1, -0.333, -0.333, -0.333, 0, 0, 0, 0, 0],
    "sapo": [1.5, -0.5, -0.5, -0.5, 0, 0, 0, 0, 0],
    "dppo": [1.5, -0.5, -0.5, -0.5, 0, 0, 0, 0, 0],
    "gdpo": [1.5, -0.5, -0.5, -0.5, 0, 0, 0, 0, 0],  # a reward of one part
    "gigpo": [1.5, -0.5, -0.5, -0.5, 0, 0, 0, 0, 0],  # responses without turns
    "maxrl": [3, -1, -1, -1, 0, 0, 0, 0, 0],
}


@pytest.mark.parametrize("name", NAMED)
def test_the_credit_is_that_of_the_paper(name):
    """docs/formulas.md 6.4: one right of four, all right, all wrong, a right one alone."""
    found = credit(name, ONE_OF_FOUR, SOLVED, UNSOLVED, ALONE)
    assert found == pytest.approx(NAMED[name], abs=2e-3)


def test_a_std_other_than_one_scales_reinforce_rej_std():
    assert credit("reinforce_rej_std", [1.0, 1.0, 0.0]) == pytest.approx(
        [3**0.5 / 2, 3**0.5 / 2, -(3**0.5) / 2], abs=1e-3
    )


@pytest.mark.parametrize("name", ["grpo", "rloo"])
def test_a_group_of_one_gets_its_reward_if_asked(name):
    assert credit(name, ALONE, singleton="reward") == [1.0]
    assert credit(name, ALONE, singleton="zero") == [0.0]


def test_rejected_rollouts_may_stay_with_no_credit():
    assert credit("reinforce_rej", ONE_OF_FOUR, SOLVED, rejected="zero") == [1, -1, -1, -1, 0, 0]


def test_reinforce_pp_baseline_is_whitened_over_tokens():
    rollouts = step(ONE_OF_FOUR, [1.0, 0.0], SOLVED)
    (batch,) = prepared(build("reinforce_pp_baseline"), rollouts)
    tokens = batch.advantages[batch.response_mask]
    assert tokens.mean().item() == pytest.approx(0, abs=1e-6)
    assert tokens.var().item() == pytest.approx(1, abs=1e-5)


def test_the_scale_of_advantages_is_that_of_what_trains():
    rollouts = step(ONE_OF_FOUR, SOLVED, SOLVED, SOLVED)
    rollouts.sampler_mask = rollouts.group_ids == 0  # the sampler turns the others down
    (batch,) = prepared(build("reinforce_pp_baseline", rejected="drop"), rollouts)
    assert batch.advantages[batch.response_mask].var().item() == pytest.approx(1, abs=1e-5)


def shaped(verdicts: list[int], rewards: list[float], **options: object) -> list[float]:
    rollouts = step(rewards)
    rollouts.verdicts = torch.tensor(verdicts, dtype=torch.int8)
    return build("reinforce_rej", configure=False, **options).shape_rewards(rollouts).tolist()


def test_wrong_answers_get_the_negative_of_a_correct_reward():
    assert shaped([Verdict.UNVERIFIABLE, Verdict.RIGHT, Verdict.WRONG], [0, 1, 0]) == [0, 1, -1]
    # as reward=open_rs: 2 for the answer, 1 for its format
    assert shaped([1, 1, 0, 0], [3, 2, 1, 0], right_reward=2.0) == [3, 2, -1, -2]


def test_negative_recorded_rewards_are_not_rescaled():
    rollouts = step([1.0, -1.0])
    rollouts.parts = {"accuracy": rollouts.rewards, "overlong": torch.tensor([0.0, -0.5])}
    algo = build("reinforce_rej", configure=False)
    with pytest.raises(UserError, match="has reward -1. Set algo.reward_scale=zero_one"):
        algo.shape_rewards(rollouts)
    well_formed = torch.tensor([1.0, -1.0])
    rollouts.parts = {"format": well_formed, "accuracy": torch.tensor([1.0, 0.0])}
    rollouts.rewards = torch.tensor([1.0, -0.5])
    assert algo.shape_rewards(rollouts).tolist() == [1.0, -1.5]


def test_a_pair_is_made_of_rollouts_that_may_train():
    rollouts = step(ONE_OF_FOUR, [0.0, 1.0])
    rollouts.truncated[[1, 4]] = True
    algo = build("iterative_dpo", configure=False, overlong_filter=True)
    assert training_groups(algo, rollouts) == [[0, 2]]


def test_an_answer_near_the_length_limit_loses_reward_in_dapo():
    rollouts = step([1.0, 1.0, 0.0])
    rollouts.responses = [torch.full((n,), 5) for n in (4, 12, 4)]
    rollouts.engine_logprobs = [torch.zeros(n) for n in (4, 12, 4)]
    algo = build("dapo", overlong_buffer=0.5)  # the last 6 of 12 tokens
    shaped = algo.shape_rewards(rollouts)
    assert shaped.tolist() == [1.0, 0.0, -1.0]
    rollouts.responses[1] = torch.full((9,), 5)
    assert algo.shape_rewards(rollouts).tolist() == [1.0, 0.5, -1.0]


def test_truncated_rollouts_do_not_train_if_they_are_filtered():
    rollouts = step(ONE_OF_FOUR)
    rollouts.truncated[1] = True
    for rejected in ("drop", "zero"):
        algo = build("grpo", overlong_filter=True, rejected=rejected)
        batches = prepared(algo, rollouts)
        assert sorted(rows(batches)) == [0, 2, 3]
        credited = dict(zip(rows(batches), batches[0].advantages[:, 0].tolist(), strict=True))
        assert credited[0] == pytest.approx(2 / 3**0.5, abs=1e-3)  # (1 - 1/3) / std of 1, 0, 0


def test_kl_in_reward_is_summed_over_the_response():
    algo = build("rloo", kl_coef=0.5, kl_in="reward", kl_estimator="k1")
    for parameter in algo.frozen["ref"].parameters():
        parameter.data *= 0.8
    rollouts = step(ONE_OF_FOUR)
    prepared(algo, rollouts)
    scores = rollouts.scores
    kl = [
        (o - r).sum() for o, r in zip(scores["old_logprobs"], scores["ref_logprobs"], strict=True)
    ]
    assert max(map(abs, kl)) > 0.1
    expected = rollouts.rewards - 0.5 * torch.stack(kl)
    torch.testing.assert_close(algo.shape_rewards(rollouts), expected)


def test_tis_weights_are_capped_ratios_of_trainer_to_engine():
    rollouts, cap = recorded_rollouts((2, 2)), 1.5
    plain, corrected = build("reinforce"), build("reinforce", tis_cap=cap)
    (batch,) = prepared(plain, rollouts)
    batch.old_logprobs = plain.logprob_passes.forward_scores(batch)["logprobs"].detach()
    offset = torch.tensor([[0.2], [-0.3], [2.0], [0.0]]) * batch.response_mask
    batch.engine_logprobs = batch.old_logprobs - offset
    ratio = offset.exp().clamp(max=cap)
    assert ratio.max() == cap
    expected = plain.policy_loss(
        batch.old_logprobs, batch.replaced(advantages=batch.advantages * ratio)
    ).loss_sum
    loss = corrected.total_loss(corrected.logprob_passes.forward_scores(batch), batch).metrics[
        "loss"
    ]
    torch.testing.assert_close(loss, expected)


def surrogate_gradient(algo: PolicyAlgorithm, ratio: float, advantage: float) -> torch.Tensor:
    """d loss / d logprobs at one ratio, of one response of three tokens of weight 1."""
    ones = torch.ones(1, 3)
    logprobs = torch.full((1, 3), math.log(ratio), requires_grad=True)
    names = dict.fromkeys(TENSORS, torch.zeros(1, 3))
    batch = RolloutBatch(names | {"weights": ones, "advantages": advantage * ones}, divisor=3.0)
    (grad,) = torch.autograd.grad(algo.policy_loss(logprobs, batch).loss_sum, logprobs)
    return grad


def test_clipping_is_what_tells_the_surrogates_apart():
    far = {name: surrogate_gradient(build(name), 1.25, 1.0) for name in ("grpo", "dapo", "gspo")}
    assert not far["grpo"].any() and not far["gspo"].any()  # beyond 1.2 and 1.0004
    torch.testing.assert_close(far["dapo"], torch.full((1, 3), -1.25))  # within 1.28
    beyond = surrogate_gradient(build("cispo"), 9.0, 1.0)
    torch.testing.assert_close(beyond, torch.full((1, 3), -5.0))  # held at 5, still a gradient
    for name in ("raft_pp", "raft_pp_clip_higher"):
        assert not surrogate_gradient(build(name), 1.5, 1.0).any()
    open_ended = surrogate_gradient(build("raft_pp_no_clip"), 9.0, 1.0)
    torch.testing.assert_close(open_ended, torch.full((1, 3), -9.0))


def test_unclipped_sequence_ratio_spreads_gradient_over_tokens():
    grad = surrogate_gradient(build("gspo", clip_high=1.0), 1.5, 1.0)
    torch.testing.assert_close(grad, torch.full((1, 3), -1.5))
    ones, names = torch.ones(1, 3), dict.fromkeys(TENSORS, torch.zeros(1, 3))
    batch = RolloutBatch(names | {"weights": torch.tensor([[1.0, 0, 0]]), "advantages": ones}, 1.0)
    logprobs = torch.zeros(1, 3, requires_grad=True)
    loss = build("gspo").policy_loss(logprobs, batch).loss_sum
    assert torch.autograd.grad(loss, logprobs)[0].tolist() == [[-1.0, 0.0, 0.0]]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name, key, value",
    [
        ("grpo", "kl_estimator", "k4"),
        ("grpo", "kl_in", "both"),
        ("grpo", "passes", 0),
        ("grpo", "entropy_coef", -0.1),
        ("grpo", "tis_cap", 0.5),
        ("grpo", "overlong_buffer", 1.0),
        ("grpo", "clip_high", 0.0),
        ("grpo", "clip_high", "nan"),
        ("grpo", "clip_low", 1.0),
        ("grpo", "dual_clip", 1.0),
        ("grpo", "group_size", 1),
        ("grpo", "aggregation", "mean"),
        ("grpo", "rejected", "keep"),
        ("grpo", "reward_scale", "ten"),
        ("grpo", "kl_coef", -0.1),
        ("grpo", "overlong_penalty", -1),
        ("grpo", "temperature", "nan"),
        ("grpo", "max_logprob_gap", -1.0),
        ("grpo", "max_skipped_updates", -1),
        ("grpo", "max_response_tokens", 0),
        ("iterative_dpo", "nll_coef", -1),
        ("ppo", "value_coef", "nan"),
        ("reinforce", "baseline", "median"),
        ("ppo", "critic", "none"),
        ("ppo", "lam", 1.1),
        ("ppo", "gamma", -0.1),
        ("ppo", "critic_lr", 0.0),
        ("ppo", "value_clip", 0.0),
        ("ppo", "critic_warmup", -1),
        ("iterative_dpo", "beta", 0.0),
        ("iterative_dpo", "label_smoothing", 0.5),
        ("iterative_dpo", "loss", "hinge"),
        ("iterative_dpo", "reference", "last"),
        ("rloo", "singleton", "one"),
        ("reinforce_pp_baseline", "singleton", "one"),
    ],
)
def test_a_value_out_of_range_is_named_at_start_up(name, key, value):
    assert f"algo.{key} must be" in refusal(f"algo={name}", f"algo.{key}={value}")


def test_pairs_are_counted_by_one_aggregation_alone():
    with pytest.raises(UserError, match="supports only algo.aggregation=seq_mean_token_mean"):
        build("iterative_dpo", aggregation="token_mean")


@pytest.mark.parametrize("pair", [("raft", "raft_pp"), ("grpo", "cispo"), ("grpo", "gspo")])
def test_on_the_policy_these_have_one_gradient(pair):
    rollouts = step(ONE_OF_FOUR, SOLVED, [1.0, 0.0, 0.0])
    same = {"aggregation": "token_mean", "rejected": "drop"}
    ours, theirs = (gradient(build(name, **same), rollouts, drift=0.0) for name in pair)
    assert ours.norm() > 1e-3
    if pair[1] == "gspo":  # a response's gradient is spread over it: the same where lengths are 1
        rollouts.responses = [r[:1] for r in rollouts.responses]
        rollouts.engine_logprobs = [s[:1] for s in rollouts.engine_logprobs]
        ours, theirs = (gradient(build(name, **same), rollouts, drift=0.0) for name in pair)
    torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-6)


def test_the_entropy_bonus_has_the_gradient_of_the_mean_entropy():
    rollouts = step([1.0, 1.0], [0.0, 0.0, 0.0])  # GRPO's own gradient is 0
    algo = build("grpo", entropy_coef=0.5, temperature=0.7)
    found = gradient(algo, rollouts)
    algo.zero_grad()
    total = 0.0
    for group, response in zip(rollouts.group_ids.tolist(), rollouts.responses, strict=True):
        prompt = torch.tensor(rollouts.prompts[group].token_ids)
        logits = algo.policy(torch.cat([prompt, response])[None]).logits[0] / 0.7
        logprobs = logits[len(prompt) - 1 : -1].log_softmax(-1)
        total = total - (logprobs.exp() * logprobs).sum()
    (-0.5 * total / rollouts.lengths.sum()).backward()
    expected = torch.cat([parameter.grad.flatten() for parameter in algo.parameters()])
    assert expected.norm() > 1e-3
    assert (found - expected).norm() / expected.norm() < 1e-4


def test_maxrl_has_no_advantage_where_rewards_cancel():
    rollouts = step(*([1.0, -n / 100, n / 100 - 1] for n in range(100)))
    assert not build("maxrl", configure=False).compute_advantages(rollouts).any()


@pytest.mark.parametrize("accuracy", [[2.0, 0.0], [1.0, 0.25]])
def test_format_penalty_is_no_penalty_for_the_answer(accuracy):
    rollouts = step([1.0, -1.0])
    rollouts.parts = {"format": torch.tensor([1.0, -1.0]), "accuracy": torch.tensor(accuracy)}
    assert build("reinforce_rej", configure=False).shape_rewards(rollouts).tolist() == [1, -2]
