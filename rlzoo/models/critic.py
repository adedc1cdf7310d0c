"""The critic of PPO."""

from typing import cast

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from rlzoo.models.logprobs import response_hidden
from rlzoo.models.vocabulary import backbone_of
from rlzoo.types import RolloutBatch


class Critic(nn.Module):
    """The value function of PPO: a scalar head on hidden states, which initially predicts 0.

    Args:
        hidden_size: D, the size of the hidden states.
        backbone: a causal language model, whose output head is not used; None uses the hidden
            states of the policy.
    """

    backbone: PreTrainedModel | None

    def __init__(self, hidden_size: int, backbone: PreTrainedModel | None = None) -> None:
        super().__init__()
        self.backbone = None if backbone is None else cast(PreTrainedModel, backbone_of(backbone))
        self.head = nn.Linear(hidden_size, 1)
        nn.init.zeros_(self.head.weight)
        nn.init.zeros_(self.head.bias)

    def forward(self, batch: RolloutBatch, policy_hidden: Tensor) -> Tensor:
        """Returns one float32 value per response token of a microbatch, row by row, as [M].

        Args:
            policy_hidden: [M, D] result of `response_hidden` for the policy.
        """
        hidden = policy_hidden
        if self.backbone is not None:
            hidden = response_hidden(self.backbone, batch)
        with torch.autocast(hidden.device.type, enabled=False):
            values: Tensor = self.head(hidden.to(self.head.weight.dtype))
        return values.float()[:, 0]
