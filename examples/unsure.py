"""GRPO that scales each token's advantage by its entropy, so uncertain tokens get more credit."""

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
        # The mean is over generated tokens only, without tool outputs.
        mean = torch.cat(entropy)[torch.cat(rollouts.masks)].mean()
        return [a * e / mean for a, e in zip(advantages, entropy, strict=True)]
