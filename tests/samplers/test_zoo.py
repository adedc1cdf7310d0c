"""Each sampler's rule against a calculation by hand or an exhaustive search."""

import itertools

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from rlzoo.errors import UserError
from rlzoo.samplers import (
    GRESO,
    PODS,
    VIP,
    AcceptRateEstimates,
    Knapsack,
    Neyman,
    Observation,
    ReinforceAda,
    Sampler,
    Speed,
    TwoRounds,
)
from rlzoo.samplers.pods import max_variance_subset
from rlzoo.samplers.rates import INITIAL_MOMENTS, beta_parameters, moments
from rlzoo.samplers.rounds import balanced_subset
from rlzoo.types import Prompt
from tests.helpers.recorded import judged, recorded_rollouts


class FixedRates(AcceptRateEstimates):
    """Estimates that equal the given pass rates."""

    def __init__(self, *rates: float) -> None:
        self.rates = np.array(rates)

    def mean(self, prompt_ids):
        return self.rates

    def variance(self, prompt_ids):
        return self.rates * (1 - self.rates)


def with_rates(allocator: Sampler, *rates: float) -> Sampler:
    allocator.rates = FixedRates(*rates)
    return allocator


def test_neyman_budgets_follow_the_standard_deviation():
    # sqrt(p (1 - p)) = 0.5, 0.4, 0.3, 0
    assert with_rates(Neyman(), 0.5, 0.2, 0.9, 1.0).allocate("abcd", 24) == [10, 8, 6, 0]


def test_two_rounds_share_the_second_round_by_variance():
    allocator = with_rates(TwoRounds(first=4), 0.5, 0.1, 1.0)  # p (1 - p) = 0.25, 0.09, 0
    assert allocator.allocate("abc", 46) == [4, 4, 4]
    assert allocator.allocate("abc", 34, 1) == [25, 9, 0]
    allocator.n_max = 20  # in all
    assert allocator.allocate("abc", 34, 1) == [16, 16, 2]


def values(allocator: Knapsack | VIP, budgets: tuple[int, ...], rates: list[float]) -> float:
    """The objective of the paper, to be maximized."""
    if isinstance(allocator, VIP):
        return -sum(p * (1 - p) / (n - 1) for p, n in zip(rates, budgets, strict=True))
    return sum(
        (1 - p**n - (1 - p) ** n) * p * (1 - p) ** 2 for p, n in zip(rates, budgets, strict=True)
    )


@pytest.mark.parametrize("make", [Knapsack, VIP])
@settings(max_examples=40)
@given(st.lists(st.floats(0.02, 0.98), min_size=1, max_size=4), st.integers(0, 9))
def test_knapsack_and_vip_equal_an_exhaustive_search(make, rates, more):
    allocator, total = make(n_max=8), 2 * len(rates) + min(more, 6 * len(rates))
    budgets = with_rates(allocator, *rates).allocate(rates, total)
    assert sum(budgets) == total and min(budgets) >= 2 and max(budgets) <= 8
    everything = itertools.product(range(2, 9), repeat=len(rates))
    best = max(values(allocator, n, rates) for n in everything if sum(n) == total)
    assert values(allocator, tuple(budgets), rates) == pytest.approx(best, abs=1e-12)


def test_vip_gives_every_prompt_two_responses():
    assert VIP().bounds(4, 20) == (2, 14)


def test_speed_trains_on_mixed_groups_only():
    allocator = Speed(first=2, n_max=6)
    assert allocator.allocate(["p0", "p1", "p2"], 24) == [2, 2, 2]
    allocator.observe(Observation(["p0", "p1", "p2"], [[1, 0], [1, 1], [0, 0]]))
    assert [allocator.done(i) for i in ("p0", "p1", "p2")] == [False, True, True]
    assert allocator.allocate(["p0"], 18, 1) == [4], "a prompt got more than n_max"
    subset = allocator.keep(recorded_rollouts((3, 1, 2)))
    assert subset.tolist() == [True] * 3 + [False] * 3


def test_reinforce_ada_stops_at_balanced_or_correct_groups():
    for until, done in (("balance", [False, True, False]), ("positive", [True, True, False])):
        allocator = ReinforceAda(until=until, group_size=4, per_round=3)
        assert allocator.allocate(["a", "b", "c"], 24) == [3, 3, 3]
        allocator.observe(Observation(["a", "b", "c"], [[1, 0, 1], [1, 0, 1], [0, 0, 0]]))
        allocator.observe(Observation(["b"], [[0, 0, 0]]))
        assert [allocator.done(i) for i in "abc"] == done
    assert allocator.allocate(["a", "c"], 5, 2) == [3, 2], "more than the step has"
    allocator.allocate(["a"], 9)
    assert not allocator.done("a"), "another rollout step's responses counted"
    with pytest.raises(UserError, match="per_round=3 is too large"):
        allocator.bounds(4, 11)


def test_reinforce_ada_trains_on_the_most_balanced_subset():
    correct = torch.tensor([1, 1, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1, 0], dtype=torch.bool)
    groups = torch.tensor([0] * 6 + [1] * 6 + [2] * 2)
    subset = balanced_subset(correct, groups, 4)
    assert subset.tolist() == [
        *(True, True, False, True, True, False),  # two of each
        *(True, True, True, True, False, False),  # the only right one, and three wrong ones
        *(True, True),  # all there are
    ]


def test_pods_trains_on_the_rewards_with_the_largest_variance():
    assert sorted(max_variance_subset(torch.tensor([0.0, 1, 1, 1, 1, 0]), 4).tolist()) == [
        0,
        3,
        4,
        5,
    ]
    assert sorted(max_variance_subset(torch.tensor([0.5, 0.9, 0.1, 0.4]), 2).tolist()) == [1, 2]
    rollouts = judged(recorded_rollouts((4, 2)), [1.0, 0.0, 1.0, 1.0, 1.0, 1.0])
    subset = PODS(group_size=2).keep(rollouts)
    assert subset[1] and subset.tolist()[4:] == [True, True] and int(subset.sum()) == 4


@given(st.lists(st.sampled_from([0.0, 0.3, 0.5, 1.0]), min_size=3, max_size=7), st.integers(2, 3))
def test_no_other_subset_has_a_larger_variance(rewards, size):
    tensor = torch.tensor(rewards, dtype=torch.float64)
    spread = float(tensor[max_variance_subset(tensor, size)].var(correction=0))
    best = max(np.var(chosen) for chosen in itertools.combinations(rewards, size))
    assert spread == pytest.approx(best, abs=1e-9)


def test_greso_skips_prompts_without_contrast():
    allocator, ids = GRESO(chance=0.5), [f"p{i}" for i in range(4000)]
    prompts = [Prompt(name, "1 + 1", "2") for name in ids]
    assert len(allocator.choose(prompts, 4000)) == 4000, "skipped a new prompt"
    unsolved, solved, mixed = ids[:2000], ids[2000:3000], ids[3000:]
    verdicts = [[0, 0]] * 2000 + [[1, 1]] * 1000 + [[1, 0]] * 1000
    for _ in range(2):
        allocator.observe(Observation(ids, verdicts))
    assert allocator.chances == {"right": 0.48, "wrong": 0.48}  # both far over their targets
    chosen = {ids[i] for i in allocator.choose(prompts, 4000)}
    assert set(mixed) <= chosen
    assert len(chosen & set(unsolved)) == pytest.approx(2000 * 0.48**2, abs=70)
    assert len(chosen & set(solved)) == pytest.approx(1000 * 0.48**2, abs=50)
    allocator.observe(Observation(ids, [[1, 0]] * 4000))
    assert allocator.chances["right"] == pytest.approx(0.49)
    copy = GRESO()
    copy.load_state_dict(allocator.state_dict())
    assert copy.choose(prompts, 99) == allocator.choose(prompts, 99)


def test_the_prior_has_the_moments_of_the_observations():
    draws = np.random.default_rng(0)
    rates = draws.beta(2.0, 6.0, 20_000)
    drawn = draws.integers(1, 9, 20_000).astype(float)
    num_correct = draws.binomial(drawn.astype(int), rates).astype(float)
    assert beta_parameters(INITIAL_MOMENTS + moments(num_correct, drawn)) == pytest.approx(
        (2.0, 6.0), rel=0.1
    )


def test_equal_prompts_get_nearly_equal_estimates():
    draws, ids = np.random.default_rng(0), [str(i) for i in range(2000)]
    alike, apart = AcceptRateEstimates(1.0), AcceptRateEstimates(1.0)
    correct = draws.random((2000, 4)) < 0.5
    alike.observe(Observation(ids, correct.tolist()))
    apart.observe(Observation(ids, (draws.random((2000, 1)).repeat(4, 1) < 0.5).tolist()))
    assert alike.mean(ids).std() < 0.02 < 0.3 < apart.mean(ids).std()


def test_a_posterior_counts_each_response_once_and_discounts_it():
    rates = AcceptRateEstimates(0.5)
    rates.observe(Observation(["a"], [[1, 1, 0]], rollout_step=4))
    rates.observe(Observation(["b", "a"], [[0], [1]], rollout_step=4))
    a, b = rates.posterior(["a", "b", "new"])
    prior = beta_parameters(rates.moments)
    assert (a - prior[0]).tolist() == pytest.approx([3, 0, 0])
    assert (b - prior[1]).tolist() == pytest.approx([1, 1, 0])
    rates.observe(Observation(["b"], [[1]], rollout_step=6))
    prior = beta_parameters(rates.moments)
    assert rates.posterior(["a"])[0][0] - prior[0] == pytest.approx(3 / 4)
    copy = AcceptRateEstimates(0.5)
    copy.load_state_dict(rates.state_dict())
    assert copy.mean(["a", "b"]).tolist() == rates.mean(["a", "b"]).tolist()


def test_greso_ignores_empty_groups():
    sampler = GRESO()
    sampler.observe(Observation([], []))
    assert sampler.chances == GRESO().chances
    sampler.observe(Observation("abcdefgh", [[False, False]] + [[]] * 7))
    assert sampler.chances["wrong"] == pytest.approx(0.49)


def test_single_responses_count_equally_if_correct_or_wrong():
    ids = [*map(str, range(100))]
    hard, easy = AcceptRateEstimates(1.0), AcceptRateEstimates(1.0)
    hard.observe(Observation(ids, [[i < 10] for i in range(100)]))
    easy.observe(Observation(ids, [[i >= 10] for i in range(100)]))
    assert hard.mean(ids) == pytest.approx(1 - easy.mean(ids))


def test_refusals_name_settings_of_the_sampler():
    with pytest.raises(UserError, match="at least first=8"):
        TwoRounds(first=8, n_max=4)
    with pytest.raises(UserError, match="sampler.max_rounds=1"):
        ReinforceAda(max_rounds=1).bounds(4, 32)
