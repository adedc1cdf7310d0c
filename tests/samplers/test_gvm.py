from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from rlzoo.errors import UserError
from rlzoo.logs.limits import Limits
from rlzoo.loop import prepare_updates
from rlzoo.rollouts.checks import warn_of_pilots
from rlzoo.samplers.base import Observation, Uniform, round_to_total
from rlzoo.samplers.gvm import GVM, gvm_weights, rates_and_norms, response_weights
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import build, flat, prepared

published = partial(GVM, n_min=0, unsolved="floor", power=1.0, shrink=0.0, cost="responses")
EIGHTHS = [i / 8 for i in range(1, 9)]
VECTORS = [
    ([1, 2, 0, 4], [0.5, 0.25, 0, 1], 32, [1.41139, 3.96838, 0, 3.99800], [5, 13, 0, 14]),
    (
        [10] * 8,
        EIGHTHS,
        64,
        [27.42042, 19.84189, 16.27218, 14.11394, 12.63295, 11.53676, 10.68347, 9.99500],
        [14, 10, 9, 7, 7, 6, 6, 5],
    ),
    (
        [3, 1, 4, 1, 5, 9, 2, 6],
        EIGHTHS,
        64,
        [8.22613, 1.98419, 6.50887, 1.41139, 6.31648, 10.38308, 2.13669, 5.99700],
        [12, 3, 10, 2, 9, 16, 3, 9],
    ),
]


@pytest.mark.parametrize("norms, rates, total, weights, budgets", VECTORS)
def test_proposition_1_equals_reference_values(norms, rates, total, weights, budgets):
    rates, norms = np.array(rates, float), np.array(norms, float)
    assert gvm_weights(rates, norms, 1e-3, 2.0) == pytest.approx(weights, abs=1e-5)
    assert published().budgets(rates, norms, total) == budgets


def test_budgets_are_uniform_without_a_correct_pilot():
    assert published().budgets(np.zeros(4), np.zeros(4), 10) == [3, 3, 2, 2]


def test_equal_prompts_get_equal_budgets():
    assert published().budgets(np.full(5, 0.5), np.full(5, 2.0), 20) == [4] * 5


def test_responses_above_n_max_go_to_other_prompts():
    rates, norms = np.array([0.5, 0.25, 0.0, 1.0]), np.array([1.0, 2.0, 0.0, 4.0])
    budgets = published(n_max=12).budgets(rates, norms, 32)
    assert sum(budgets) == 32 and max(budgets) == 12
    assert budgets[2] == 0, "an unsolved prompt got responses although others had room"


def test_an_unsolved_prompt_gets_n_min():
    rates, norms = np.array([0.5, 0.25, 0.0, 1.0]), np.array([1.0, 2.0, 0.0, 4.0])
    assert published(n_min=2).budgets(rates, norms, 32)[2] == 2


def test_what_rounding_leaves_goes_to_the_lowest_rates():
    rates, norms = np.array(EIGHTHS), np.full(8, 10.0)
    # wanted: 14.33, 10.37, 8.50, 7.37, 6.60, 6.03, 5.58, 5.22, so that three are left
    budgets = published(rounding="low_p_first").budgets(rates, norms, 64)
    assert budgets == [15, 11, 9, 7, 6, 6, 5, 5]


def test_unsolved_prompts_get_what_is_said():
    pilots = [[1, 1, 0, 0], [0, 0, 0, 0], [1, 0, 0, 0]]

    def budgets(**options):
        allocator = published(n_min=2, n_max=None, **options)
        allocator.observe(Observation(["a", "b", "c"], pilots, [3.0, 0.0, 6.0]))
        return allocator.allocate(["a", "b", "c"], 40)

    assert budgets()[1] == 2
    assert budgets(unsolved="drop")[1] == 0
    # p = 0.5 / 5 and G = (2 * 3 + 6) / 3, so w = 4.24, 12.06 and 11.90
    assert budgets(unsolved="posterior") == [6, 17, 17]


def test_estimates_shrink_towards_their_means():
    num_correct, drawn, norms = np.array([3, 0, 1]), np.full(3, 4), np.array([2.0, 0.0, 6.0])
    rates, shrunk = rates_and_norms(num_correct, drawn, norms, shrink=4.0)
    assert rates == pytest.approx([(3 + 4 / 3) / 8, 0, (1 + 4 / 3) / 8])
    assert shrunk == pytest.approx([(3 * 2 + 4 * 3) / 7, 0, (6 + 4 * 3) / 5])
    rates, same = rates_and_norms(num_correct, drawn, norms)
    assert rates.tolist() == [0.75, 0, 0.25] and same.tolist() == [2, 0, 6]


def test_prompts_outside_of_accept_limits_get_no_budget():
    rates, norms = np.array([1.0, 0.5, 0.125]), np.array([4.0, 4.0, 0.5])
    assert published(max_accept_rate=0.9).budgets(rates, norms, 30)[0] == 0
    # of 30 responses the third would get 3.7, half of one right
    assert published(min_accepted=1.0).budgets(rates, norms, 30)[2] == 0
    assert published().budgets(rates, norms, 30)[2] > 0


def test_a_power_below_one_reduces_differences_of_budgets():
    rates, norms = np.ones(2), np.array([1.0, 4.0])
    assert published(n_max=None).budgets(rates, norms, 30) == [6, 24]
    assert published(power=0.5, n_max=None).budgets(rates, norms, 30) == [10, 20]


@pytest.mark.parametrize(("mean", "largest"), [(8, 16), (15, 16), (16, 32), (64, 128)])
def test_default_limit_leaves_room_above_the_mean(mean, largest):
    budgets = published().budgets(np.ones(4), np.array([1.0, 1.0, 1.0, 99.0]), 4 * mean)
    assert max(budgets) == published().bounds(4, 4 * mean)[1] == largest


@given(
    st.lists(
        st.tuples(st.sampled_from([0.0, *EIGHTHS]), st.floats(0, 100)), min_size=1, max_size=30
    ),
    st.integers(0, 3),
    st.integers(4, 20),
    st.floats(0, 1),
)
def test_budgets_are_exact_in_sum_and_within_bounds(prompts, low, high, share):
    rates, norms = (np.array(column) for column in zip(*prompts, strict=True))
    total = round(len(prompts) * (low + share * (high - low)))
    budgets = published(n_min=low, n_max=high).budgets(rates, norms, total)
    assert sum(budgets) == total
    assert min(budgets) >= low and max(budgets) <= high


@given(st.lists(st.floats(0.01, 100), min_size=1, max_size=40), st.integers(0, 500))
def test_rounding_moves_no_budget_by_more_than_one(shares, total):
    shares = np.array(shares) / sum(shares)
    counts = np.array(round_to_total(shares, total))
    assert counts.sum() == total and (np.abs(counts - total * shares) < 1.01).all()


def test_weights_do_not_depend_on_budgets():
    group_ids, trains = np.array([0] * 4 + [1] * 4), np.array([1, 0, 0, 0, 1, 1, 1, 1], bool)
    # one right of four, four of four: 1 and 1/4 each, of mean 2/5
    by_prompt = response_weights(group_ids, trains, np.zeros(2), 10)
    assert by_prompt == pytest.approx([2.5] * 4 + [0.625] * 4)
    # pilots said a half and one: 1/2 and 1/4 each, of mean 3/10
    unbiased = response_weights(group_ids, trains, np.array([0.5, 1.0]), 10)
    assert unbiased == pytest.approx([5 / 3] * 4 + [5 / 6] * 4)
    assert response_weights(group_ids, trains, np.zeros(2), 2).max() == 2
    assert response_weights(group_ids, trains, np.array([0.0, 1.0]), 10) == pytest.approx(by_prompt)


def test_a_rollout_step_without_responses_has_no_weights():
    """The step before may have overshot its share by as much as this one's."""
    nothing = np.zeros(0, int)
    assert response_weights(nothing, nothing.astype(bool), np.zeros(0), 10).shape == (0,)


@pytest.mark.parametrize("weighting", ["per_prompt_mean", "unbiased", "uniform"])
@pytest.mark.parametrize("name", ["raft_pp", "grpo"])
def test_weights_reach_the_loss(name, weighting):
    algo = build(name, aggregation="seq_mean_token_mean", updates=1, rejected="drop")
    rollouts = judged(recorded_rollouts((2, 6)), [1.0, 0.0, 1.0, 1.0, 1.0, 1.0, 0.0, 0.0])
    allocator = published(weighting=weighting)
    allocator.observe(Observation(["p0", "p1"], [[1, 0], [1, 1, 1, 0, 0, 1]], [1.0, 1.0]))
    prepared(algo, rollouts)  # has a trainer then
    (batch,) = flat(prepare_updates(rollouts, algo, sampler=allocator))
    tokens = torch.tensor(rollouts.prompts[0].token_ids)
    is_first = (batch.input_ids[:, : len(tokens)] == tokens).all(-1)
    share = float(batch.weights.sum(-1)[is_first].sum() / batch.weights.sum())
    alike = {"raft_pp": 1 / 5, "grpo": 2 / 8}[name]
    assert share == pytest.approx(alike if weighting == "uniform" else 0.5)


def test_weights_multiply_those_of_the_algorithm():
    algo = build("grpo", updates=1)

    def select(rollouts):
        rollouts.weights = torch.arange(1.0, 9.0)
        return torch.ones(8, dtype=torch.bool)

    algo.select = select
    rollouts = judged(recorded_rollouts((2, 6)), [1.0, 0.0] * 4)
    prepared(algo, rollouts)  # has a trainer then
    prepare_updates(rollouts, algo, sampler=GVM())
    of_sampler = torch.tensor([2.0] * 2 + [2 / 3] * 6)
    torch.testing.assert_close(rollouts.weights, torch.arange(1.0, 9.0) * of_sampler)


def test_budgets_follow_the_prompt_id():
    allocator = published()
    allocator.observe(Observation(["a", "b"], [[1, 0], [1, 1]], [4.0, 1.0]))
    forward = dict(zip("ab", allocator.allocate(["a", "b"], 10), strict=True))
    backward = dict(zip("ba", allocator.allocate(["b", "a"], 10), strict=True))
    assert forward == backward and forward["a"] > forward["b"]


def test_a_saved_state_gives_the_same_budgets():
    allocator, copy = published(), published()
    allocator.observe(Observation(["a", "b"], [[1, 0], [1, 1]], [4.0, 1.0]))
    copy.load_state_dict(allocator.state_dict())
    assert copy.allocate(["a", "b"], 9) == allocator.allocate(["a", "b"], 9)


def test_a_cap_that_cannot_hold_the_total_is_named():
    allocator = published(n_max=4)
    allocator.observe(Observation(["a", "b"], [[1], [1]], [1.0, 1.0]))
    with pytest.raises(UserError, match="n_max=4 is too small: 2 prompts can't hold all 9"):
        allocator.allocate(["a", "b"], 9)


def test_uniform_budgets_differ_by_at_most_one():
    assert sorted(Uniform().allocate(["a", "b", "c"], 11)) == [3, 4, 4]


def test_no_prompts_share_no_responses():
    assert round_to_total(np.zeros(0), 0) == []
    with pytest.raises(ValueError):
        round_to_total(np.zeros(0), 3)


def test_without_pilots_estimates_come_from_rollouts():
    allocator = published(discount=0.5)
    allocator.observe(Observation(["a"], [[1, 0]], rollout_step=1))
    assert not allocator.accept_rates, "what came without norms"
    allocator.observe(Observation(["a", "b"], [[1, 0], [1, 1]], [4.0, 1.0], rollout_step=2))
    allocator.observe(Observation(["a"], [[0, 0]], [0.0], rollout_step=3))
    estimates = allocator.estimates_by_id(["a", "b", "new"])
    # a: half of one right and of two drawn, and two more
    assert estimates["accept_rate"] == pytest.approx([0.5 / 3, 1.0, (0.5 / 3 + 1) / 2])
    assert estimates["grad_norm"] == pytest.approx([4.0, 1.0, 2.5])


@pytest.mark.parametrize("cost, budgets", [("tokens", [16, 8]), ("responses", [12, 12])])
def test_four_times_the_length_halves_a_budget_if_tokens_count(cost, budgets):
    sampler, resumed = published(cost=cost), published(cost=cost)
    sampler.observe(Observation("ab", [[1, 0], [1, 0]], [1.0, 1.0], lengths=[[8, 12], [30, 50]]))
    resumed.load_state_dict(sampler.state_dict())
    assert sampler.allocate("ab", 24) == resumed.allocate("ab", 24) == budgets


@pytest.mark.parametrize("pilots", [1, 2, 4, 8])
def test_default_budgets_hold_the_pilots_and_leave_no_prompt_out(pilots):
    rng = np.random.default_rng(pilots)
    ids = [*map(str, range(20))]
    for mean in range(2, 13):
        correct = rng.random((20, pilots)) < rng.beta(0.3, 0.3, (20, 1))
        norms = rng.lognormal(0, 3, 20) * correct.any(1)
        lengths = rng.integers(1, 16_000, (20, pilots)).tolist()
        sampler = GVM(pilots=pilots)
        sampler.observe(Observation(ids, correct.tolist(), norms, lengths=lengths, pilots=True))
        budgets = sampler.allocate(ids, 20 * mean)
        assert sum(budgets) == 20 * mean and max(budgets) > mean
        assert min(budgets) >= (pilots if pilots < mean else 1)


@pytest.mark.parametrize("discount", [1.0, 0.8])
@pytest.mark.parametrize("average, order", [("mean", 1), ("rms", 2)])
def test_norms_of_all_visits_are_pooled_and_shrunk_once(average, order, discount):
    rng = np.random.default_rng(0)
    correct = rng.random((20, 3, 4)) < 0.3  # [steps, prompts, responses]
    norms = rng.lognormal([0, 1, 2], 0.5, (20, 3)) * correct.any(-1)
    sampler = GVM()
    for step in range(20):
        state = sampler.state_dict()
        sampler = GVM(pilots=0, discount=discount, average=average)
        sampler.load_state_dict(state)
        sampler.observe(Observation("abc", correct[step].tolist(), norms[step], rollout_step=step))
    counts = correct.sum(-1) * discount ** np.arange(20)[::-1, None]
    pooled = np.average(norms**order, axis=0, weights=counts) ** (1 / order)
    num_correct = counts.sum(0)
    mean = np.average(pooled, weights=num_correct)
    expected = (num_correct * pooled + 2 * mean) / (num_correct + 2)
    assert [*sampler.grad_norms.values()] == pytest.approx(expected)


@pytest.mark.parametrize("pilots", [0, 2])
@pytest.mark.parametrize("weighting", ["unbiased", "per_prompt_mean"])
def test_unbiased_weights_without_pilots_warn(pilots, weighting, caplog):
    sampler = GVM(pilots=pilots, weighting=weighting)
    warn_of_pilots(SimpleNamespace(sampler=sampler, prompts_per_allocation=8), Limits())
    assert ("is biased" in caplog.text) == (pilots == 0 and weighting == "unbiased")


def with_pilots(members, **settings):
    sampler = type("Mine", (GVM,), members)(shrink=0.0, **settings)
    lengths = [[8, 12], [20, 20], [40, 60]]
    pilots = [[1, 0], [1, 1], [0, 0]]
    sampler.observe(Observation("abc", pilots, [4.0, 1.0, 0.0], lengths=lengths, pilots=True))
    return sampler


@pytest.mark.parametrize("cost", ["tokens", "responses"])
@pytest.mark.parametrize(
    "settings, budgets",
    [
        ({}, [2, 4, 10]),
        ({"n_max": 7}, [3, 6, 7]),
        ({"n_min": 4}, [4, 4, 8]),
        ({"power": 2.0, "n_min": 0}, [1, 2, 13]),
    ],
)
def test_own_rule_gets_the_estimates_and_keeps_the_bounds(cost, settings, budgets):
    def by_length(self, accept_rates, grad_norms, lengths):
        assert accept_rates == pytest.approx([0.5, 1, 1 / 6]) and grad_norms.tolist() == [4, 1, 2]
        accept_rates += 5
        return lengths

    sampler = with_pilots({"prompt_weights": by_length}, cost=cost, **{"power": 1.0} | settings)
    assert sampler.allocate("abc", 16) == budgets


@pytest.mark.parametrize("weight", [-1, np.nan, np.inf])
def test_invalid_weight_of_an_own_rule_is_refused(weight):
    sampler = with_pilots({"prompt_weights": lambda *_: [1, 1, weight]})
    with pytest.raises(UserError, match=f"Mine.prompt_weights returned.* {weight}"):
        sampler.allocate("abc", 16)


@pytest.mark.parametrize("cost", ["tokens", "responses"])
def test_override_of_budgets_needs_no_lengths(cost):
    members = {"budgets": lambda self, rates, norms, total: GVM.budgets(self, rates, norms, total)}
    actual, expected = (with_pilots(x, cost=cost).allocate("abc", 30) for x in (members, {}))
    assert actual == expected


@pytest.mark.parametrize("steps", [["ab", "cd"], ["cd", "ab"]])
def test_unsolved_prompts_get_the_same_budget_in_any_step(steps):
    sampler = GVM(pilots=0)
    for ids in steps:
        correct = [[name == "a", False, False, False] for name in ids]
        sampler.observe(Observation(ids, correct, [float(name == "a") for name in ids]))
    _, *unsolved = sampler.allocate("abcd", 32)
    assert max(unsolved) - min(unsolved) <= 1


def test_automatic_n_max_allows_a_large_n_min():
    assert GVM(n_min=20).bounds(8, 8 * 32) == (20, 64)
