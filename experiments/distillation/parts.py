"""A baseline without a teacher, for the study."""

import torch
from torch import Tensor

from rlzoo.algos import GRPO
from rlzoo.learning.traits import Traits
from rlzoo.types import Rollouts

THRESHOLD = 0.2  # probability below which a token is unlikely


class UnlikelyTokens(GRPO):
    """Gives every token that the policy thought unlikely an advantage of -1, whatever its reward.

    A doubt about distillation: most of what a teacher does may be to lower such tokens.
    """

    traits = Traits(uses_rewards=False)

    def compute_advantages(self, rollouts: Rollouts) -> list[Tensor]:
        threshold = torch.tensor(THRESHOLD).log()
        return [-(logprobs < threshold).float() for logprobs in rollouts.engine_logprobs]
