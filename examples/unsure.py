"""GRPO whose credit goes where the policy was unsure."""

import torch
from torch import Tensor

from rlzoo.algos import GRPO
from rlzoo.types import Rollouts


class Unsure(GRPO):
    scores = ("old_logprobs", "entropy")
    credit_scores = ("entropy",)

    def compute_advantages(self, rollouts: Rollouts) -> list[Tensor]:
        advantages = super().compute_advantages(rollouts)
        entropy = rollouts.scores["entropy"]
        mean = torch.cat(entropy)[torch.cat(rollouts.masks)].mean()  # without the replies of tools
        return [a * e / mean for a, e in zip(advantages, entropy, strict=True)]
