"""RAFT and RAFT++ with `num_best`, which ranks each group by reward."""

import random

import pytest
import torch

from rlzoo.cli.trial_signal import Basis, basis_of
from rlzoo.learning.requirements import record_requirements
from rlzoo.learning.selection import best_and_worst, best_of_groups
from rlzoo.loop.checks.requirement_checks import further_advice
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import build

BOTH = pytest.mark.parametrize("name", ["raft", "raft_pp"])


@BOTH
@pytest.mark.parametrize("num_best", [1, 2, 9])
def test_best_responses_of_each_group_are_selected(name, num_best):
    algo = build(name, configure=False, num_best=num_best)
    rollouts = recorded_rollouts((8, 4, 2, 1))
    for seed in range(20):
        rng = random.Random(seed)
        rewards = rng.choices([-2.0, -0.5, 0.0, 3.0], k=len(rollouts))
        ages = rng.choices([0, 4], k=len(rollouts))
        judged(rollouts, rewards)
        rollouts.token_ages = [torch.tensor([age, 0]) for age in ages]
        rollouts.sampler_mask = torch.tensor([rng.random() < 0.8 for _ in rewards])
        ranks = [(-rewards[i], ages[i], i) for i in range(len(rollouts))]
        for i, is_selected in enumerate(algo.select(rollouts).tolist()):
            is_peer = (rollouts.group_ids == rollouts.group_ids[i]) & rollouts.sampler_mask
            peers = is_peer.nonzero()[:, 0].tolist()
            is_ahead = sum(ranks[j] < ranks[i] for j in peers) < num_best
            beats_one = any(rewards[j] < rewards[i] for j in peers)
            assert is_selected == (i in peers and is_ahead and beats_one), (seed, i)


@BOTH
def test_ranking_needs_groups_instead_of_verdicts(name):
    default = build(name, configure=False)
    ranking = build(name, configure=False, num_best=1)
    with record_requirements() as requirements:
        default.select(recorded_rollouts())
        ranking.select(recorded_rollouts())
    (requirement,) = requirements
    assert requirement.owner is default
    assert "algo.num_best=1" in further_advice(requirement, is_replayed=False)[0]
    assert (basis_of(default), basis_of(ranking)) == (Basis.CORRECT, Basis.CONTRAST)


def test_ranking_needs_neither_exclusions_nor_ages():
    rewards = torch.tensor([0.0, 2.0, 1.0])
    group_ids = torch.zeros(3, dtype=torch.long)
    assert best_of_groups(rewards, group_ids, 1).tolist() == [False, True, False]
    assert best_and_worst(rewards, rewards > 0, group_ids) == [(1, 0)]
