import itertools
import random
from statistics import fmean

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from rlzoo.learning.advantages import (
    generalized_advantages,
    group_advantages,
    group_stats,
    leave_one_out_advantages,
    shrunk_advantages,
    split_groups,
    whiten,
)
from rlzoo.learning.selection import mixed_groups


def advantages(*rewards: float, **options: object) -> list[float]:
    return group_advantages(
        torch.tensor(rewards), torch.zeros(len(rewards), dtype=torch.long), **options
    ).tolist()


@pytest.mark.parametrize(
    "rewards, expected",
    [
        ((1, 0, 0, 0), (1.5, -0.5, -0.5, -0.5)),
        ((1, 1, 0, 0), (0.8660, 0.8660, -0.8660, -0.8660)),
        ((1, 1, 1, 0), (0.5, 0.5, 0.5, -1.5)),
    ],
)
@pytest.mark.parametrize("scale", [lambda r: r, lambda r: 2 * r - 1])
def test_grpo_advantages_do_not_depend_on_the_reward_scale(rewards, expected, scale):
    assert advantages(*map(float, map(scale, rewards))) == pytest.approx(expected, abs=1e-4)


def test_mean_only_advantages_keep_the_rewards_scale():
    assert advantages(1.0, -1.0, -1.0, -1.0, scale_by_std=False) == [1.5, -0.5, -0.5, -0.5]


def test_a_group_of_one_gets_zero_or_its_reward():
    assert advantages(1.0) == [0.0]
    assert advantages(1.0, singleton="reward") == [1.0]


def test_rewards_that_differ_by_rounding_count_as_equal():
    one_and_the_next_float = (1.0, 1.0 + 2**-23, 1.0)  # their std is not 0
    assert advantages(*one_and_the_next_float) == [0.0, 0.0, 0.0]


groups = st.lists(
    st.tuples(st.integers(0, 5), st.sampled_from([0.0, 1.0])), min_size=1, max_size=40
)


@given(groups)
def test_advantages_sum_to_zero_in_every_group(members):
    ids = torch.tensor([group for group, _ in members])
    rewards = torch.tensor([reward for _, reward in members])
    result = group_advantages(rewards, ids)
    for group in ids.unique():
        in_group = ids == group
        assert abs(float(result[in_group].sum())) < 1e-4
        if rewards[in_group].min() == rewards[in_group].max():
            assert (result[in_group] == 0).all()


@given(groups, st.randoms())
def test_advantages_do_not_depend_on_the_order_of_rollouts(members, random):
    order = list(range(len(members)))
    random.shuffle(order)
    ids = torch.tensor([group for group, _ in members])
    rewards = torch.tensor([reward for _, reward in members])
    shuffled = group_advantages(rewards[order], ids[order])
    torch.testing.assert_close(shuffled, group_advantages(rewards, ids)[order])


def test_group_std_is_unbiased():
    stats = group_stats(torch.tensor([0.0, 1.0, 5.0]), torch.tensor([7, 7, 3]))
    assert stats.std.tolist() == pytest.approx([0.5**0.5, 0.5**0.5, 0.0])
    assert stats.size.tolist() == [2, 2, 1]


@given(st.integers(1, 30), st.integers(2, 8))
def test_split_groups_have_nearly_equal_sizes_within_the_limit(size, limit):
    sizes = split_groups(torch.zeros(size, dtype=torch.long), limit).bincount()
    assert sizes.max() <= limit and sizes.max() - sizes.min() <= 1
    assert len(sizes) == -(-size // limit)


def test_split_groups_never_joins_two_prompts():
    ids = torch.tensor([4, 9, 4, 9, 4])
    split = split_groups(ids, 2)
    assert all(len(ids[split == group].unique()) == 1 for group in split.unique())


def test_mixed_groups_have_correct_and_wrong_responses():
    correct = torch.tensor([True, False, True, True, False, False, True])
    ids = torch.tensor([0, 0, 1, 1, 2, 2, 3])
    assert mixed_groups(correct, ids).tolist() == [True, True] + [False] * 5


def test_values_of_padding_do_not_change_advantages():
    rewards = torch.tensor([[0.0, 1.0, 0.0, 0.0], [0.0, 0.0, 0.0, 0.5]])
    mask = torch.tensor([[True, True, False, False], [True] * 4])
    values = torch.tensor([[0.3, 0.4, 9.0, -9.0], [0.1, 0.2, 0.3, 0.4]])
    credit = generalized_advantages(rewards, values, mask, gamma=0.9, lam=0.5)
    last, first = 1 - 0.4, 0.9 * 0.4 - 0.3
    assert credit.advantages[0].tolist() == pytest.approx([first + 0.45 * last, last, 0, 0])
    assert credit.returns[0].tolist() == pytest.approx([first + 0.45 * last + 0.3, 1, 0, 0])
    alone = generalized_advantages(rewards[1:], values[1:], mask[1:], gamma=0.9, lam=0.5)
    torch.testing.assert_close(credit.advantages[1:], alone.advantages)


def shrunk_baseline(peers, others):
    """The baseline of a response, from the rest of its group and from the other groups."""
    mean = fmean(itertools.chain(*others))
    pairs = [pair for group in others for pair in itertools.permutations(group, 2)]
    if not peers or not pairs:
        return mean
    within = sum((x - fmean(group)) ** 2 for group in others for x in group)
    within /= sum(len(group) - 1 for group in others)
    between = max(0, fmean((a - mean) * (b - mean) for a, b in pairs))
    share = within / (within + len(peers) * between) if within else 0
    return (1 - share) * fmean(peers) + share * mean


@pytest.mark.parametrize("offset", [0, -1, 1000])
def test_shrunk_advantages_follow_their_definition_at_any_offset(offset):
    rng = random.Random(0)
    for _ in range(30):
        sizes = rng.choices([1, 2, 3, 8], k=rng.randint(2, 6))
        by_group = [rng.choices([0.0, 1.0], [rng.random(), 0.5], k=size) for size in sizes]
        expected = [
            reward - shrunk_baseline(group[:i] + group[i + 1 :], by_group[:g] + by_group[g + 1 :])
            for g, group in enumerate(by_group)
            for i, reward in enumerate(group)
        ]
        rewards = torch.tensor([*itertools.chain(*by_group)]) + offset
        groups = torch.repeat_interleave(torch.tensor(sizes))
        assert shrunk_advantages(rewards, groups).tolist() == pytest.approx(expected, abs=1e-6)
    assert shrunk_advantages(rewards[:1], groups[:1]).tolist() == [0.0]
    assert shrunk_advantages(rewards[:0], groups[:0]).tolist() == []


@pytest.mark.parametrize("size", [2, 4])
def test_a_shrunk_baseline_has_no_bias_and_lower_variance(size):
    """The mean gradient equals that of the leave-one-out baseline; its variance is lower."""
    draws = torch.Generator().manual_seed(0)
    rates = torch.distributions.Beta(2.0, 2.0).sample((20_000,)).repeat_interleave(size)
    rewards = (torch.rand(len(rates), generator=draws) < rates).float()
    groups = torch.arange(len(rates)) // size
    score = torch.randn(len(rates), generator=draws) + rewards - rates  # of mean 0, as a gradient's
    gradients = [f(rewards, groups) * score for f in (leave_one_out_advantages, shrunk_advantages)]
    assert gradients[1].mean() == pytest.approx(float(gradients[0].mean()), rel=0.03)
    assert gradients[1].var() < 0.95 * gradients[0].var()


@pytest.mark.parametrize("formula", [group_advantages, leave_one_out_advantages, shrunk_advantages])
def test_rounding_of_equal_rewards_gives_no_advantage(formula):
    rewards = torch.tensor([0.7, 0.7 + 1e-7, 0.7, 0.1, 0.1, 0.1, 0.3, 0.3, 0.3])
    assert not formula(rewards, torch.arange(9) // 3).any()


def test_whitening_ignores_values_without_weight():
    weights = torch.tensor([1, 2, 0])
    results = [whiten(torch.tensor([1.0, 2.0, x]), weights) for x in (0, torch.nan, -torch.inf)]
    assert all(result.equal(results[0]) for result in results)


def test_whitening_does_not_amplify_rounding():
    values = torch.tensor([0.7, 0.7000001, 5.0])
    assert not whiten(values, torch.tensor([3, 2, 0])).any()


def test_responses_without_tokens_have_no_token_advantages():
    empty = torch.zeros(2, 0)
    assert generalized_advantages(empty, empty, empty.bool()).returns.shape == (2, 0)
