"""The classes of mistakes.py without their mistakes, where GRPO itself is not the right form."""

import torch
from torch import Tensor

from experiments.subclass_checks import mistakes
from rlzoo import GRPO
from rlzoo.learning.advantages import group_stats, leave_one_out_advantages
from rlzoo.learning.losses import LossOutput, kl_to_reference, policy_log_ratio
from rlzoo.types import RolloutBatch, Rollouts


class LeaveOneOutScaled(GRPO):
    """Divides by the deviation of the whole group, which is 0 only if the advantage is."""

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        std = group_stats(rollouts.rewards, rollouts.group_ids).std
        return leave_one_out_advantages(rollouts.rewards, rollouts.group_ids) / (std + 1e-6)


class Unclipped(mistakes.AdvantagesAsWeights):
    """Has ratio times advantage as its objective."""

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        return self.surrogate(logprobs, batch, weights=batch.weights)


class DiscountsOwnTokens(GRPO):
    """The discount counts only the tokens that the policy has sampled."""

    def compute_advantages(self, rollouts: Rollouts) -> list[Tensor]:
        outcomes = super().compute_advantages(rollouts)
        advantages = []
        for outcome, mask in zip(outcomes, rollouts.masks, strict=True):
            remaining = mask.sum() - mask.cumsum(0)
            advantages.append(outcome * 0.95**remaining * mask)
        return advantages


class EntropyWithGradient(mistakes.EntropyWithoutGradient):
    """Declares that it trains on the entropy."""

    entropy_gradient = True


class SeparateRatios(mistakes.ShadowedRatio):
    """The policy gradient has the ratio to the old policy, and the KL that to the reference."""

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        log_ratio = policy_log_ratio(logprobs, batch.old_logprobs, batch.weights)
        gap = policy_log_ratio(batch.ref_logprobs, logprobs, batch.weights)
        importance = log_ratio.detach().exp().clamp(max=5.0)
        loss = 0.04 * (gap.expm1() - gap) - importance * batch.advantages * logprobs
        return LossOutput((batch.weights * loss).sum(), {})


class UsedOption(mistakes.UnusedOption):
    """Divides by the deviation of the step if `whiten` is set."""

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        centred = super().compute_advantages(rollouts)
        return centred / (torch.std(centred, correction=0) + 1e-6) if self.whiten else centred


class ClampedKL(mistakes.OverflowingKL):
    """Clamps the log-ratio before it takes the exponential."""

    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput:
        kl = kl_to_reference(scores["logprobs"], batch.ref_logprobs, batch.weights)
        return LossOutput(0.04 * kl, {})
