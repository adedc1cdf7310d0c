"""GiGPO by hand; tests/oracles compares it with Trinity-RFT."""

import dataclasses

import pytest
import torch

from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.recorded_episodes import Call, with_calls
from tests.helpers.zoo import build, gradient


def advantages_of(episodes, rewards, sizes=None, **options):
    """Of each turn, from (state, reward) of each."""
    calls = [
        [Call(k % 2, [7], [3, 4], reward, state) for k, (state, reward) in enumerate(turns)]
        for turns in episodes
    ]
    rollouts = judged(with_calls(recorded_rollouts(sizes or (len(calls),)), calls), rewards)
    advantages = build("gigpo", configure=False, **options).compute_advantages(rollouts)
    pairs = list(zip(advantages, rollouts.turns, strict=True))
    assert all(a[turn.start] == a[turn.stop - 1] for a, turns in pairs for turn in turns)
    return [float(a[turn.start]) for a, turns in pairs for turn in turns]


def test_the_last_turn_earns_what_the_turns_do_not_account_for():
    episodes = [[("a", 1.0), ("b", None)], [("a", None), (None, None), ("b", 0.0)]]
    # Episodes: 5 and 1, so +-2. Returns in a: 1 + 4 / 2 and 1 / 4; in b: 4 and 1.
    found = advantages_of(episodes, [5.0, 1.0], gamma=0.5, turn_coef=2.0, scale_by_std=False)
    assert found == [2 + 2.75, 2 + 3, -2 - 2.75, -2, -2 - 3]


def test_a_shorter_way_to_the_same_reward_has_an_advantage():
    episodes = [[("a", None)], [("a", None), ("b", None)]]
    assert advantages_of(episodes, [1.0, 1.0]) == pytest.approx([0.707, -0.707, 0], abs=1e-3)


@pytest.mark.parametrize("options", [{"sizes": (2, 2)}, {"group_size": 2}])
def test_equal_states_of_other_groups_are_not_compared(options):
    assert advantages_of([[("a", None)]] * 4, [1.0, 1.0, 0.0, 0.0], **options) == [0] * 4


def test_rounding_of_large_rewards_gives_equal_returns_no_advantage():
    episodes = [[(None, first), ("a", 0.1)] for first in (1000.3, 333.7)]
    found = advantages_of(episodes, [1000.4, 333.8])
    assert found[0] == found[1] and found[2] == found[3]


def test_responses_without_states_train_as_in_grpo():
    rollouts = dataclasses.replace(recorded_rollouts(), rollout_step=0)
    algo = build("gigpo", max_logprob_gap=99.0)
    expected = gradient(build("grpo", max_logprob_gap=99.0), rollouts)
    assert expected.any() and torch.equal(gradient(algo, rollouts), expected)
