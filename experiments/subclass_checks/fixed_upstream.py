"""Twelve mistakes that other frameworks have fixed, each after its right form."""

from typing import Any, Literal

import torch
from torch import Tensor

from rlzoo import GRPO, PPO
from rlzoo.learning.advantages import group_advantages, group_stats
from rlzoo.learning.losses import (
    LossOutput,
    clipped_surrogate_loss,
    kl_estimate,
    policy_log_ratio,
    sequence_clipped_surrogate_loss,
)
from rlzoo.models.logprobs import response_hidden, response_scores, scatter
from rlzoo.types import RolloutBatch, Rollouts


class CriticSum(PPO):
    """PPO whose critic has a plain squared error."""

    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput:
        error = 0.5 * (scores["values"] - batch.returns) ** 2
        return LossOutput((batch.weights * error).sum(), {})


class CriticMean(PPO):
    """The critic's error is a mean over each microbatch (verl #6957)."""

    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput:
        error = 0.5 * (scores["values"] - batch.returns) ** 2
        mask = batch.response_mask
        return LossOutput((mask * error).sum() / (mask.sum() + 1e-8), {})


class MaskOfBatch(GRPO):
    """Has the plain policy gradient as its loss."""

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        loss = -batch.advantages * logprobs * batch.response_mask
        return LossOutput((batch.weights * loss).sum(), {})


class MaskByPadId(GRPO):
    """Finds padding by its id, which many models also use to end a response (TRL #6357)."""

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        loss = -batch.advantages * logprobs * (batch.response_ids != self.pad_token_id)
        return LossOutput((batch.weights * loss).sum(), {})


class SummedSurrogate(GRPO):
    """Sums the clipped surrogate with the weights of the batch."""

    def token_losses(self, logprobs: Tensor, batch: RolloutBatch) -> Tensor:
        ratio = policy_log_ratio(logprobs, batch.old_logprobs, batch.weights).exp()
        return -torch.min(ratio * batch.advantages, ratio.clamp(0.8, 1.2) * batch.advantages)

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        return LossOutput((batch.weights * self.token_losses(logprobs, batch)).sum(), {})


class MaskedMeanSurrogate(SummedSurrogate):
    """A mean over the tokens of each microbatch (OpenRLHF, commit df78645e)."""

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        mask = batch.response_mask
        return LossOutput((mask * self.token_losses(logprobs, batch)).sum() / mask.sum(), {})


class MeanOfTokens(GRPO):
    """GSPO's ratio, but long responses weigh more (OpenRLHF, commit 1b23ecf0)."""

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        return sequence_clipped_surrogate_loss(
            logprobs, batch.old_logprobs, batch.advantages, batch.weights
        )


class MeanOfResponses(MeanOfTokens):
    """GSPO, in which all responses weigh the same."""

    def __init__(
        self, *args: Any, aggregation: str = "seq_mean_token_mean", **options: Any
    ) -> None:
        super().__init__(*args, aggregation=aggregation, **options)


class PlainValues(PPO):
    """PPO with a forward pass of its own."""

    def policy_scores(self, batch: RolloutBatch) -> dict[str, Tensor]:
        hidden = response_hidden(self.policy, batch)
        scores = response_scores(self.policy, batch, self.temperature, hidden)._asdict()
        return scores | {"values": scatter(self.critic(batch, hidden), batch.response_mask)}


class TemperedValues(PlainValues):
    """The sampling temperature also divides the critic's values (slime #1928)."""

    def policy_scores(self, batch: RolloutBatch) -> dict[str, Tensor]:
        scores = super().policy_scores(batch)
        return scores | {"values": scores["values"] / self.temperature}


class KLAsPenalty(GRPO):
    """Each token's return has the KL penalties of the tokens from there on."""

    credit_scores = ("old_logprobs", "ref_logprobs")

    def __init__(self, *args: Any, beta: float = 0.05, **options: Any) -> None:
        super().__init__(*args, **options)
        self.beta = beta

    def token_rewards(self, kl: Tensor) -> Tensor:
        return -self.beta * kl

    def compute_advantages(self, rollouts: Rollouts) -> list[Tensor]:
        scores = rollouts.scores["old_logprobs"], rollouts.scores["ref_logprobs"]
        returns = []
        for advantage, old, ref in zip(super().compute_advantages(rollouts), *scores, strict=True):
            kl = old - ref if self.beta else torch.zeros_like(old)
            returns.append(advantage + self.token_rewards(kl).flip(0).cumsum(0).flip(0))
        return returns


class KLAsBonus(KLAsPenalty):
    """The KL enters the reward without its negative coefficient (slime #373)."""

    def token_rewards(self, kl: Tensor) -> Tensor:
        return kl


class StdAsNamed(GRPO):
    """Divides by the deviation of the "group" or of the whole "step"."""

    def __init__(
        self, *args: Any, std_of: Literal["group", "step"] = "group", **options: Any
    ) -> None:
        super().__init__(*args, **options)
        self.std_of = std_of

    def deviation(self, of_group: Tensor, of_step: Tensor) -> Tensor:
        return of_group if self.std_of == "group" else of_step

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        stats = group_stats(rollouts.rewards, rollouts.group_ids)
        std = self.deviation(stats.std, rollouts.rewards.std(correction=0))
        return (rollouts.rewards - stats.mean) / (std + 1e-6)


class StdSwapped(StdAsNamed):
    """The two branches are swapped (prime-rl #1188)."""

    def deviation(self, of_group: Tensor, of_step: Tensor) -> Tensor:
        return of_step if self.std_of == "group" else of_group


class ClampAroundWeight(GRPO):
    """A bounded KL penalty with an importance weight; beyond the bound it has no gradient."""

    scores = ("old_logprobs", "ref_logprobs")

    def bounded(self, ratio: Tensor, kl: Tensor) -> Tensor:
        return (ratio * kl).clamp(max=10)

    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput:
        ratio = policy_log_ratio(scores["logprobs"], batch.old_logprobs, batch.weights).exp()
        kl = kl_estimate(scores["logprobs"], batch.ref_logprobs)
        return LossOutput(0.05 * (batch.weights * self.bounded(ratio, kl)).sum(), {})


class WeightAroundClamp(ClampAroundWeight):
    """Beyond the bound, the weight's gradient pushes away from the reference (NeMo-RL #2958)."""

    def bounded(self, ratio: Tensor, kl: Tensor) -> Tensor:
        return ratio * kl.clamp(max=10)


class KLThroughWeight(GRPO):
    """A penalty with the gradient of KL(policy || reference), also off-policy."""

    scores = ("old_logprobs", "ref_logprobs")

    def importance(self, logprobs: Tensor, batch: RolloutBatch) -> Tensor:
        return policy_log_ratio(logprobs, batch.old_logprobs, batch.weights).exp()

    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput:
        kl = kl_estimate(scores["logprobs"], batch.ref_logprobs)
        weighted = self.importance(scores["logprobs"], batch) * kl
        return LossOutput(0.05 * (batch.weights * weighted).sum(), {})


class KLWeightDetached(KLThroughWeight):
    """With a detached weight, the gradient is that of the other KL (NeMo-RL #2506)."""

    def importance(self, logprobs: Tensor, batch: RolloutBatch) -> Tensor:
        return super().importance(logprobs, batch).detach()


class ProximalTempered(GRPO):
    """Clips around log-probs that it computes itself before the updates."""

    scores = ("old_logprobs", "proximal")

    def score_batch(self, batch: RolloutBatch) -> dict[str, Tensor]:
        return {"proximal": response_scores(self.policy, batch, self.temperature).logprobs}

    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        return clipped_surrogate_loss(logprobs, batch.proximal, batch.advantages, batch.weights)


class ProximalUntempered(ProximalTempered):
    """Computes them at a temperature of 1, whatever the run has (AReaL #581)."""

    def score_batch(self, batch: RolloutBatch) -> dict[str, Tensor]:
        return {"proximal": response_scores(self.policy, batch, 1.0).logprobs}


class EveryGroup(GRPO):
    """Centres the rewards in a loop over the groups."""

    def groups(self, rollouts: Rollouts) -> range:
        return range(len(rollouts.prompts))

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        advantages = torch.zeros(len(rollouts))
        for group in self.groups(rollouts):
            members = rollouts.group_ids == group
            advantages[members] = rollouts.rewards[members] - rollouts.rewards[members].mean()
        return advantages


class StridedGroups(EveryGroup):
    """The loop counts responses but indexes groups, so it skips most (AReaL #225)."""

    def groups(self, rollouts: Rollouts) -> range:
        return range(0, len(rollouts), max(1, len(rollouts) // len(rollouts.prompts)))


class PartsThatApply(GRPO):
    """Standardizes each part of the reward by itself."""

    def standardized(self, part: Tensor, group_ids: Tensor) -> Tensor:
        applies = ~part.isnan()
        advantages = torch.zeros(len(part))
        advantages[applies] = group_advantages(part[applies], group_ids[applies])
        return advantages

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        parts = list(rollouts.parts.values()) or [rollouts.rewards]
        return sum(self.standardized(part, rollouts.group_ids) for part in parts)


class PartsWithNaN(PartsThatApply):
    """A part that returns None for one response makes its group NaN (ms-swift #8125)."""

    def standardized(self, part: Tensor, group_ids: Tensor) -> Tensor:
        return group_advantages(part, group_ids)
