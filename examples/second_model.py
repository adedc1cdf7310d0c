"""RLOO with a reward model that trains beside the policy, after PRIME (arXiv:2502.01456).

    rlzoo run algo=examples.second_model.ImplicitRewards

The reward of a token is its log-prob under a second language model minus that under the initial
policy. The second model learns to make the sum of these rewards predict a correct response.
"""

from typing import Any

from torch import Tensor
from torch.nn.functional import binary_cross_entropy_with_logits

from rlzoo import PolicyAlgorithm
from rlzoo.learning.advantages import leave_one_out_advantages
from rlzoo.learning.losses import LossOutput
from rlzoo.learning.traits import Traits
from rlzoo.models.logprobs import response_scores
from rlzoo.types import RolloutBatch, Rollouts

BETA = 0.05  # reward per nat of log-prob ratio


class ImplicitRewards(PolicyAlgorithm):
    scores = ("old_logprobs", "ref_logprobs")
    credit_scores = ("ref_logprobs", "reward_model")
    # Makes rlzoo's memory estimate include a second trained model of the policy's size.
    traits = Traits(has_separate_critic=True)

    def build_models(self) -> None:
        super().build_models()
        self.reward_model = self.policy_source.build().train()

    def parameter_groups(self) -> list[dict[str, Any]]:
        parameters = [p for p in self.reward_model.parameters() if p.requires_grad]
        return [*super().parameter_groups(), {"name": "reward_model", "params": parameters}]

    def policy_scores(self, batch: RolloutBatch) -> dict[str, Tensor]:
        logprobs = response_scores(self.reward_model, batch, self.temperature).logprobs
        return super().policy_scores(batch) | {"reward_model": logprobs}

    def compute_advantages(self, rollouts: Rollouts) -> list[Tensor]:
        advantages = []
        for i, outcome in enumerate(leave_one_out_advantages(rollouts.rewards, rollouts.group_ids)):
            log_ratio = rollouts.scores["reward_model"][i] - rollouts.scores["ref_logprobs"][i]
            # Each token's return is the sum of the token rewards from that token to the end of the
            # response.
            returns = BETA * log_ratio.flip(0).cumsum(0).flip(0)
            advantages.append(outcome + returns)
        return advantages

    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput:
        log_ratio = (scores["reward_model"] - batch.ref_logprobs) * batch.response_mask
        labels = batch.correct.any(1).float()  # [B]
        losses = binary_cross_entropy_with_logits(BETA * log_ratio.sum(1), labels, reduction="none")
        loss_sum = (batch.weights.sum(1) * losses).sum()
        return LossOutput(loss_sum, {"reward_model_loss": loss_sum.detach()})
