"""Ten algorithms with one mistake each, adapted from public reports. Do not train with them."""

from typing import Any

import torch
from torch import Tensor

from rlzoo import GRPO
from rlzoo.learning.losses import LossOutput, policy_log_ratio
from rlzoo.types import RolloutBatch, Rollouts


class SingletonStd(GRPO):
    """The deviation of a group of one is NaN (ruc-datalab/DeepAnalyze#116)."""

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        advantages = torch.zeros(len(rollouts))
        for group in rollouts.group_ids.unique():
            members = rollouts.group_ids == group
            rewards = rollouts.rewards[members]
            advantages[members] = (rewards - rewards.mean()) / (rewards.std() + 1e-6)
        return advantages


class LeaveOneOutSpike(GRPO):
    """Divides by almost 0 if all other rewards of a group are equal (NVIDIA-NeMo/RL#4158)."""

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        advantages = torch.zeros(len(rollouts))
        for index, group in enumerate(rollouts.group_ids):
            is_other = rollouts.group_ids == group
            is_other[index] = False
            others = rollouts.rewards[is_other]
            if len(others) > 1:
                gap = rollouts.rewards[index] - others.mean()
                advantages[index] = gap / (others.std() + 1e-6)
        return advantages


class AdvantagesAsWeights(GRPO):
    """Passes the advantages where the tokens' weights belong (verl-project/verl#2506)."""

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        return self.surrogate(logprobs, batch, weights=batch.advantages)

    def surrogate(self, logprobs: Tensor, batch: RolloutBatch, weights: Tensor) -> LossOutput:
        ratio = policy_log_ratio(logprobs, batch.old_logprobs, weights).exp()
        return LossOutput(-(weights * ratio * batch.advantages).sum(), {})


class ReturnStopsAtTool(GRPO):
    """Tokens before the reply of a tool get no credit (verl-project/verl#7278)."""

    def compute_advantages(self, rollouts: Rollouts) -> list[Tensor]:
        outcomes = super().compute_advantages(rollouts)
        advantages = []
        for outcome, mask in zip(outcomes, rollouts.masks, strict=True):
            reached = mask.float().flip(0).cumprod(0).flip(0)
            advantages.append(outcome * reached)
        return advantages


class DiscountsToolTokens(GRPO):
    """The discount also counts tokens that the policy did not sample (radixark/miles#1827)."""

    def compute_advantages(self, rollouts: Rollouts) -> list[Tensor]:
        outcomes = super().compute_advantages(rollouts)
        advantages = []
        for outcome, mask in zip(outcomes, rollouts.masks, strict=True):
            remaining = torch.arange(len(mask)).flip(0)
            advantages.append(outcome * 0.95**remaining * mask)
        return advantages


class CentredColumns(GRPO):
    """Centres the log-ratios of each position across responses (MakazhanAlpamys/Soup#723)."""

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        log_ratio = policy_log_ratio(logprobs, batch.old_logprobs, batch.weights)
        ratio = (log_ratio - log_ratio.mean(0)).exp()
        return LossOutput(-(batch.weights * ratio * batch.advantages).sum(), {})


class EntropyWithoutGradient(GRPO):
    """The bonus has no effect, as `entropy_gradient` is unset (huggingface/trl#5595)."""

    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput:
        return LossOutput(-0.01 * (batch.weights * scores["entropy"]).sum(), {})


class ShadowedRatio(GRPO):
    """A reused name puts the KL's ratio into the policy gradient (huggingface/trl#6637)."""

    scores = ("old_logprobs", "ref_logprobs")

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        log_ratio = policy_log_ratio(logprobs, batch.old_logprobs, batch.weights)
        metrics = {"mine/drift": (batch.weights * log_ratio).sum().detach()}
        log_ratio = policy_log_ratio(batch.ref_logprobs, logprobs, batch.weights)
        kl = log_ratio.expm1() - log_ratio
        importance = log_ratio.detach().exp().clamp(max=5.0)
        loss = 0.04 * kl - importance * batch.advantages * logprobs
        return LossOutput((batch.weights * loss).sum(), metrics)


class UnusedOption(GRPO):
    """Stores the setting `whiten` and never reads it (huggingface/trl#2665)."""

    def __init__(self, *args: Any, whiten: bool = True, **options: Any) -> None:
        super().__init__(*args, **options)
        self.whiten = whiten

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        return rollouts.rewards - rollouts.rewards.mean()


class OverflowingKL(GRPO):
    """The KL has no clamp, and is infinite far from the reference (huggingface/trl#5984)."""

    scores = ("old_logprobs", "ref_logprobs")

    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput:
        gap = torch.where(batch.weights != 0, batch.ref_logprobs - scores["logprobs"], 0.0)
        kl = gap.expm1() - gap
        return LossOutput(0.04 * (batch.weights * kl).sum(), {})
