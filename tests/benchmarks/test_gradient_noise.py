"""What `bench gradient_variance` says, on pools whose answer is known."""

import pytest
import torch

from rlzoo.loop import prepare_updates
from rlzoo.samplers import GVM, Uniform
from rlzoo_bench.samplers._gradient_noise import (
    RESPONSES,
    Plan,
    log_rate,
    loss_weights,
    noise,
    rate,
    redrawn,
)
from rlzoo_bench.samplers._gradient_pool import Pool
from rlzoo_bench.samplers.gradient_variance import lost, partial_spearman
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import build, flat, prepared


def made_up(prompts: int = 6, size: int = 400) -> Pool:
    """Right and wrong responses have gradients of a mean of their own, with noise of variance 1."""
    generator = torch.Generator().manual_seed(0)
    correct = torch.rand(prompts, size, generator=generator) < 0.5
    means = torch.randn(2, prompts, 1, 8, generator=generator)
    sketches = torch.where(correct[..., None], means[0], means[1])
    sketches = sketches + torch.randn(prompts, size, 8, generator=generator)
    return Pool(
        correct, torch.full((prompts, size), 3), sketches, {"head": torch.ones(prompts, size)}
    )


class EqualPrompts(Uniform):
    weigh = GVM(weighting="per_prompt_mean").weigh


@pytest.mark.slow
@pytest.mark.parametrize("weighting", ["uniform", "per_prompt_mean"])
@pytest.mark.parametrize("objective, name", [("ln_p", "raft_pp"), ("p", "rloo")])
def test_responses_have_the_weights_of_training(objective, name, weighting):
    algo = build(name, updates=1, aggregation="token_mean", reward_scale="zero_one")
    rollouts = judged(recorded_rollouts((2, 6)), [1.0, 0.0, 1.0, 1.0, 1.0, 1.0, 0.0, 0.0])
    sampler = GVM(weighting=weighting)
    prepared(algo, rollouts)  # has a trainer then
    (batch,) = flat(prepare_updates(rollouts, algo, sampler=sampler))
    trained = (batch.weights * batch.advantages)[:, 0]
    pool = Pool(rollouts.correct.expand(2, 8), rollouts.lengths.expand(2, 8), torch.zeros(0), {})
    weights = loss_weights(pool, sampler, objective, rollouts.group_ids, torch.arange(8))
    torch.testing.assert_close(*((x / x.max())[x != 0].sort().values for x in (trained, weights)))


@pytest.mark.slow
def test_variance_of_uniform_budgets_is_the_analytic_one():
    pool = made_up()
    steps = redrawn(pool, Plan(EqualPrompts), "head", repeats=3000, seed=0)
    assert steps.tokens == 6 * RESPONSES * 3
    truth = torch.stack([log_rate(s, r) for s, r in zip(pool.sketches, pool.correct, strict=True)])
    found = noise(steps, "ln_p", truth, torch.ones(6))
    inverse = 0.2885  # of the right ones among eight, E[1 / k] for k > 0
    expected = 6 * 8 * inverse * steps.tokens / float(truth.sum(0).square().sum())
    assert found.relative == pytest.approx(expected, rel=0.1)
    assert found.bias < 0.01 and found.cosine > 0.99


def test_both_estimates_are_of_what_they_say():
    sketches, correct = torch.tensor([[2.0], [4.0], [9.0]]), torch.tensor([True, True, False])
    assert log_rate(sketches, correct).item() == 3
    # 1/2 (2 - 13/2) + 1/2 (4 - 11/2) + 0 - 1 of 9 over three: sum (r - mean) s / 2
    assert rate(sketches, correct).item() == pytest.approx((2 / 3 + 4 / 3 - 6) / 2)
    assert rate(sketches[:1], correct[:1]).item() == log_rate(sketches[2:], correct[2:]).item() == 0


def test_budgets_by_other_norms_lose_what_the_bound_says():
    full, rates = torch.tensor([1.0, 3.0]), torch.ones(2)
    assert lost(full, full, rates) == pytest.approx(0)
    assert lost(2 * full, full, rates) == pytest.approx(0)
    assert lost(torch.ones(2), full, rates) == pytest.approx(2 * 10 / 16 - 1)


def test_a_rank_correlation_that_length_explains_is_none():
    length, chance = torch.arange(400.0), torch.rand(400, generator=torch.manual_seed(9))
    noisy = [length + 300 * torch.rand(400, generator=torch.manual_seed(i)) for i in range(2)]
    assert abs(partial_spearman(*noisy, length)) < 0.25 < 0.5 < partial_spearman(*noisy, chance)
    assert partial_spearman(noisy[0], noisy[0] ** 3, length) == pytest.approx(1)
