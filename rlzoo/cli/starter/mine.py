"""A custom algorithm and a custom reward."""

from typing import Any

import torch
from torch import Tensor

from rlzoo.algos import PolicyAlgorithm
from rlzoo.types import Rollouts


class MyAlgorithm(PolicyAlgorithm):
    """GRPO without the division by the standard deviation."""

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        """Returns [N] advantages: each reward minus the mean reward for the same prompt."""
        advantages = torch.zeros(len(rollouts))
        for group in rollouts.group_ids.unique():
            members = rollouts.group_ids == group
            rewards = rollouts.rewards[members]
            advantages[members] = rewards - rewards.mean()
        return advantages


def short(completions: list[Any], **columns: Any) -> list[float]:
    """Returns a reward from 0 to 1 for each response: the shorter the response, the higher.

    Args:
        completions: the responses as strings, or as lists of messages if the prompts are chats.
        columns: the columns of the data, such as `answer`, each with one value per response. TRL's
            other arguments, such as `prompts` and `trainer_state`, also arrive here.
    """
    texts = [x if isinstance(x, str) else x[-1]["content"] for x in completions]
    return [max(0.0, 1 - len(text) / 100) for text in texts]
