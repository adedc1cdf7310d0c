import torch
from torch import Tensor

from rlzoo.algos.base import PolicyAlgorithm
from rlzoo.learning.advantages import group_stats
from rlzoo.types import Overridable, Rollouts


class MaxRL(PolicyAlgorithm):
    """Maximum Likelihood RL (arXiv:2602.02710): (reward - group mean) / group mean.

    With rewards of 0 and 1 a prompt of accept rate p has the weight 1 / p, so the objective is
    close to the mean of log p instead of p, and hard prompts count more. The loss is the clipped
    surrogate.

    The defaults depart from the paper in 4 updates per rollout step, so a ratio and its clip,
    while the paper makes one, and in a dual clip of 3, from official code.

    Args:
        policy: the directory or hub name of a model, or a function that builds it.
        lr: peak learning rate, or "auto"; None chooses by the model's size and LoRA.
        lora: trains low-rank adapters, such as `{"r": 16}`; None trains all weights.

    `PolicyAlgorithm.__init__` explains the arguments that all algorithms share.
    """

    smallest_group = 2

    def compute_advantages(self, rollouts: Rollouts) -> Overridable[Tensor]:
        """Returns [N] (reward - group mean) / group mean; 0 if the mean is not positive."""
        mean = group_stats(rollouts.rewards, rollouts.group_ids).mean
        return torch.where(mean > 0, (rollouts.rewards - mean) / mean.clamp(min=1e-6), 0.0)
