"""Text that a reward function passes to `log_extra` is stored with its response."""

import numpy as np
import pytest

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.rewards.by_source import RewardBySource
from rlzoo.types import Prompt
from tests.helpers import toy_runs


def logging_reward(by_response):
    def reward(completions, completion_ids, log_extra, **_):
        log_extra(f"ids_{by_response}", [str(ids) for ids in completion_ids])
        return toy_runs.varied(completions)

    reward.__name__ = reward.__qualname__ = "single" if by_response else "grouped"
    reward.by_response = by_response
    return reward


@pytest.mark.slow
def test_texts_are_in_the_row_of_their_response(tmp_path, caplog):
    rewards = [logging_reward(True), logging_reward(False)]
    rollouts = toy_runs.train(tmp_path, 1, reward=rewards).rollouts
    expected = [str([*map(int, ids)]) for ids in rollouts["response_ids"]]
    assert rollouts["extra/single/ids_True"].tolist() == expected
    assert rollouts["extra/grouped/ids_False"].tolist() == expected
    assert "is not stored" not in caplog.text


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        (["3", None], ["3", None]),
        (np.array(["a", "b"]), ["a", "b"]),
        ([["a"], 2], ["['a']", "2"]),
        (["\ud800", ""], ["?", ""]),
        (["too few"], [None, None]),
    ],
)
def test_values_that_are_not_numbers_become_text(values, expected):
    def reward(completions, log_extra):
        log_extra("parsed", values)
        return [1, 0]

    mixture = RewardBySource(as_reward(reward), {"other": as_reward(toy_runs.varied)})
    scores = mixture([Prompt("p", "?", "1")] * 2, ["a", "b"], [False] * 2)
    assert [texts and texts["parsed"] for texts in scores.logged_texts] == expected
