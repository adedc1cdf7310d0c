"""Tests mine.py. Run it with `python mine_test.py`, or with pytest if you have installed that."""

import torch

from rlzoo.cli.starter.mine import MyAlgorithm, short
from rlzoo.testing import check_algorithm
from rlzoo.types import Rollouts


def test_algorithm_keeps_the_laws() -> None:
    check_algorithm(MyAlgorithm)


def test_advantages_compare_responses_to_the_same_prompt() -> None:
    rollouts = Rollouts(
        prompts=[],
        group_ids=torch.tensor([0, 0, 1, 1]),
        responses=[torch.zeros(1)] * 4,
        engine_logprobs=[torch.zeros(1)] * 4,
        truncated=torch.zeros(4, dtype=torch.bool),
        rewards=torch.tensor([1.0, 0.0, 1.0, 1.0]),
        verdicts=torch.tensor([1, 0, 1, 1]),
        policy_version=0,
        rollout_step=0,
    )
    advantages = MyAlgorithm("tiny").compute_advantages(rollouts)
    assert advantages.tolist() == [0.5, -0.5, 0.0, 0.0]


def test_shorter_responses_get_a_higher_reward() -> None:
    assert short(["1234567890", ""]) == [0.9, 1.0]


if __name__ == "__main__":
    for name, test in [*globals().items()]:
        if name.startswith("test_"):
            print(name, flush=True)
            test()
    print("All tests have passed.")
