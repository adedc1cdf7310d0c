import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from rlzoo.learning import microbatching, scoring
from rlzoo.learning.microbatching import (
    balance,
    group_size,
    join_prompts,
    pack,
    split_updates,
    token_weights,
)
from rlzoo.learning.scoring import count_tokens, scoring_batches
from tests.helpers.recorded import recorded_rollouts

VALUES = [torch.tensor([1.0, 2.0, 3.0]), torch.tensor([10.0])]  # one loss per token
LENGTHS = torch.tensor([3, 1])


def average(aggregation: str, rollout_weights: tuple[float, float] = (1.0, 1.0)) -> float:
    weights = token_weights(LENGTHS, torch.tensor(rollout_weights), aggregation, max_length=5)
    total = sum(w * x.sum() for w, x in zip(weights.per_token, VALUES, strict=True))
    return float(total) / weights.divisor


@pytest.mark.parametrize(
    "aggregation, expected",
    [
        ("token_mean", 16 / 4),
        ("seq_mean_token_mean", (6 / 3 + 10) / 2),
        ("seq_mean_token_sum", (6 + 10) / 2),
        ("fixed_length", (6 / 5 + 10 / 5) / 2),
    ],
)
def test_each_aggregation_computes_the_mean_in_its_name(aggregation, expected):
    assert average(aggregation) == pytest.approx(expected)


def test_rollout_of_weight_zero_changes_no_divisor():
    assert average("token_mean", (1.0, 0.0)) == pytest.approx(2)
    assert average("seq_mean_token_sum", (0.0, 2.0)) == pytest.approx(10)


@given(st.lists(st.integers(1, 500), max_size=60), st.integers(1, 8))
def test_balanced_parts_differ_by_at_most_one_item(costs, parts):
    split = balance(costs, parts)
    assert sorted(sum(split, [])) == list(range(len(costs))) and len(split) == parts
    loads = [sum(costs[i] for i in part) for part in split]
    assert max(loads) - min(loads) <= max(costs, default=0)


@given(st.integers(0, 50), st.integers(1, 6), st.integers(0, 5))
def test_updates_contain_each_rollout_once_in_equal_numbers(num, updates, seed):
    split = split_updates(num, updates, seed)
    assert sorted(sum(split, [])) == list(range(num)) and len(split) == updates
    assert max(map(len, split)) - min(map(len, split)) <= 1


def test_another_seed_splits_rollouts_differently():
    assert split_updates(20, 2, 0) != split_updates(20, 2, 1)


def test_an_update_has_whole_groups():
    prompts = [i // 8 for i in range(64)]
    split = split_updates(64, 4, 0, prompts)
    assert sorted(sum(split, [])) == list(range(64)) and {*map(len, split)} == {16}
    assert [len({prompts[i] for i in update}) for update in split] == [2, 2, 2, 2]
    assert split != split_updates(64, 4, 1, prompts)


def test_rollouts_of_a_prompt_are_joined_up_to_the_limit():
    groups, prompts, tokens = [[3], [0], [1], [4, 5], [2]], [7, 7, 7, 8, 8, 8], [10] * 6
    assert join_prompts(groups, prompts, tokens, 30) == [[3, 4, 5], [0, 1, 2]]
    assert join_prompts(groups, prompts, tokens, 20) == [[3], [0, 1], [4, 5], [2]]
    assert join_prompts(groups, prompts, tokens, 5) == groups


ITEMS = st.lists(st.lists(st.integers(1, 500), min_size=1, max_size=2), max_size=60)


@given(ITEMS, st.integers(1, 8), st.integers(100, 3000), st.booleans())
def test_ranks_have_equally_many_microbatches_within_the_limit(items, ranks, budget, padded):
    sizes = [group_size(tokens) for tokens in items]
    packed = pack(sizes, ranks, budget, padded)
    assert sorted(i for parts in packed for part in parts for i in part) == list(range(len(items)))
    assert len(packed) == ranks and len({len(parts) for parts in packed}) == 1
    for part in (part for parts in packed for part in parts if len(part) > 1):
        rows = [tokens for i in part for tokens in items[i]]
        largest = max(max(size.tokens for size in sizes), budget)
        assert (len(rows) * max(rows) if padded else sum(rows)) <= (budget if padded else largest)


@given(st.lists(st.integers(1, 500), min_size=8, max_size=200), st.integers(1, 8))
def test_the_number_of_microbatches_is_nearly_minimal(tokens, ranks):
    """At most a third more than the tokens require, and one, because parts are balanced."""
    sizes = [group_size([n]) for n in tokens]
    count = len(pack(sizes, ranks, 1000)[0])
    share = max(sum(tokens[i] for i in part) for part in balance(tokens, ranks))
    assert count <= 1 + 4 / 3 * share / 1000 + 1


def test_padded_microbatches_have_rows_of_similar_length():
    sizes = [group_size([n]) for n in (100, 10, 90, 10, 10, 10)]
    assert pack(sizes, 1, 200, padded=True) == [[[0, 2], [1, 3, 4, 5]]]


@pytest.mark.parametrize("budget", [8192, 65536])
@pytest.mark.parametrize(
    ("ranks", "num_rows", "median"), [(1, 256, 400), (1, 64, 400), (1, 64, 3000), (8, 512, 3000)]
)
def test_padding_is_small_however_large_the_budget(ranks, num_rows, median, budget):
    """The lengths are log-normal, and a pass takes as long as its slowest rank."""
    logs = np.random.default_rng(0).normal(0, 0.6, num_rows)
    tokens = np.minimum(median * np.exp(logs), 3 * median).astype(int)
    packed = pack([group_size([n]) for n in tokens.tolist()], ranks, budget, padded=True)
    computed = np.array([[len(x) * max(tokens[x], default=0) for x in parts] for parts in packed])
    assert ranks * computed.max(0).sum() < 1.2 * tokens.sum()
    assert computed.mean() > 2 * microbatching.PASS_TOKENS


def test_packing_long_rollouts_takes_few_attempts(monkeypatch):
    """Adding one microbatch at a time would take ten minutes for 8,192 rollouts."""
    attempts = []
    monkeypatch.setattr(microbatching, "balance", lambda *a: attempts.append(a) or balance(*a))
    sizes = [group_size([600 + i % 3]) for i in range(700)]
    (parts,) = pack(sizes, 1, 1000)
    assert len(parts) == 700 and all(len(part) == 1 for part in parts)
    assert len(attempts) < 50


@pytest.mark.parametrize("padded", [False, True])
def test_every_rank_scores_a_part_of_few_responses(padded, monkeypatch):
    monkeypatch.setattr(scoring, "world", lambda: (0, 8))
    rollouts = recorded_rollouts((8,) * 64, longest=40)
    batches = scoring_batches(rollouts, range(512), 5_000, padded)
    assert sorted(i for rank in batches for batch in rank for i in batch) == list(range(512))
    tokens = [sum(rollouts.num_tokens(i) for batch in rank for i in batch) for rank in batches]
    assert len(tokens) == 8 and max(tokens) < 1.1 * sum(tokens) / 8


def test_a_scoring_pass_shares_most_prompts():
    rollouts = recorded_rollouts((8,) * 64)
    once = sum(map(len, rollouts.responses)) + sum(len(p.token_ids) for p in rollouts.prompts)
    batches = scoring_batches(rollouts, range(512), 1_000, padded=False)
    assert len(batches[0]) > 3
    assert once <= count_tokens(rollouts, batches) < 1.05 * once
