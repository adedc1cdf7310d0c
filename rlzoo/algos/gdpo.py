from collections.abc import Mapping

import torch
from torch import Tensor

from rlzoo.algos.grpo import GRPO
from rlzoo.learning.advantages import group_advantages
from rlzoo.rewards.failures import counted_scores, failure_column
from rlzoo.types import Rollouts


class GDPO(GRPO):
    """Group reward-Decoupled Normalization Policy Optimization (arXiv:2601.05242).

    Each part of the reward is standardized within its group by itself. The weighted sum is then
    standardized over the rollout step. So a part with small differences is not drowned by one with
    large ones. The loss is the clipped surrogate, with a dual clip of 3 from released code.

    Args:
        policy: the directory or hub name of a model, or a function that builds it.
        lr: peak learning rate, or "auto"; None chooses by the model's size and LoRA.
        lora: trains low-rank adapters, such as `{"r": 16}`; None trains all weights.

    `PolicyAlgorithm.__init__` explains the arguments that all algorithms share.
    """

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        """Returns [N] advantages, for which each part of the reward is standardized separately."""
        failures = {*map(failure_column, rollouts.parts)}
        weights = {x: self.part_weights.get(x, 1.0) for x in rollouts.parts if x not in failures}
        parts = {x: counted_scores(rollouts.parts, x, weights[x]) for x in weights if weights[x]}
        if not parts:
            return super().compute_advantages(rollouts)
        return decoupled_advantages(parts, rollouts.group_ids, self.part_weights)


def decoupled_advantages(
    parts: Mapping[str, Tensor], group_ids: Tensor, weights: Mapping[str, float]
) -> Tensor:
    """[N] advantages of N responses (arXiv:2601.05242 Eq. 4 to 6).

    Args:
        parts: [N] rewards of each part; NaN where it does not apply, which adds nothing.
        group_ids: [N] int64.
        weights: of the parts; 1 if missing.
    """
    total = torch.zeros(len(group_ids))
    for name, rewards in parts.items():
        applies = ~rewards.isnan()
        standardized = group_advantages(rewards[applies], group_ids[applies])
        total[applies] += weights.get(name, 1.0) * standardized
    if len(total) < 2:
        return total
    return (total - total.mean()) / (total.std() + 1e-6)
