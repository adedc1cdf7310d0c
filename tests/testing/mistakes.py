"""Typical mistakes in a subclass. `Right` is the loss that the mistaken losses meant.

The cases are model-labelled.
"""

import random
from typing import Literal

import torch

from rlzoo import GRPO, PPO
from rlzoo.learning.losses import (
    LossOutput,
    kl_estimate,
    kl_to_reference,
    policy_log_ratio,
    token_level,
    zero_without_advantage,
)
from rlzoo.models.logprobs import response_hidden, scatter


def token_losses(logprobs, batch):
    return -policy_log_ratio(logprobs, batch.old_logprobs, batch.weights).exp() * batch.advantages


class Right(GRPO):
    def policy_loss(self, logprobs, batch):
        return LossOutput((batch.weights * token_losses(logprobs, batch)).sum(), {})


class Mean(GRPO):
    """TRL's masked mean in place of the weighted sum."""

    def policy_loss(self, logprobs, batch):
        mask = batch.response_mask
        return LossOutput(
            (token_losses(logprobs, batch) * mask).sum() / mask.sum().clamp(min=1), {}
        )


class WrongSign(GRPO):
    """The paper's objective as the loss."""

    def policy_loss(self, logprobs, batch):
        return LossOutput(-(batch.weights * token_losses(logprobs, batch)).sum(), {})


class Detached(GRPO):
    """The loss has no gradient. Try it with and without `kl_coef`."""

    def policy_loss(self, logprobs, batch):
        return LossOutput((batch.weights * token_losses(logprobs.detach(), batch)).sum(), {})


class UnsavedState(GRPO):
    """A moving baseline that no checkpoint holds."""

    baseline = 0.0

    def compute_advantages(self, rollouts):
        self.log("mine/baseline", self.baseline)
        advantages = rollouts.rewards - self.baseline
        self.baseline += 0.5 * (float(rollouts.rewards.mean()) - self.baseline)
        return advantages


class Reshaped(GRPO):
    """TRL's `view(-1, num_generations)`; wrong with `sampler=gvm`."""

    def compute_advantages(self, rollouts):
        rewards = rollouts.rewards.view(-1, 8)
        return (rewards - rewards.mean(1, keepdim=True)).flatten()


class RankDependent(GRPO):
    """Each rank keeps another random half."""

    def select(self, rollouts):
        rng = random.Random(1000 * self.rollout_step + self.global_rank)
        return torch.tensor([rng.random() < 0.5 for _ in range(len(rollouts))])


class WithNLL(GRPO):
    """What `FalselyZero` and `MeanTerm` meant."""

    def policy_loss(self, logprobs, batch):
        losses = token_losses(logprobs, batch) - 0.5 * batch.correct * logprobs
        return LossOutput((batch.weights * losses).sum(), {})


class FalselyZero(WithNLL):
    """The decorator, copied from the manual, over a term that needs no advantage."""

    @zero_without_advantage
    def policy_loss(self, logprobs, batch):
        return super().policy_loss(logprobs, batch)


class InPlace(GRPO):
    """Changes the rewards in place."""

    def compute_advantages(self, rollouts):
        rewards = rollouts.rewards
        rewards -= 0.01 * rollouts.lengths
        return super().compute_advantages(rollouts)


class OffByOne(GRPO):
    """Shifts the mask as for logits, so the end token never trains."""

    def policy_loss(self, logprobs, batch):
        return LossOutput((batch.weights[:, 1:] * token_losses(logprobs, batch)[:, :-1]).sum(), {})


class CpuTensor(GRPO):
    """A tensor without `device=`."""

    def policy_loss(self, logprobs, batch):
        discount = 0.99 ** torch.arange(logprobs.shape[1])
        return LossOutput((batch.weights * discount * token_losses(logprobs, batch)).sum(), {})


class MeanTerm(Right):
    """Only the added term is a mean, so it all but vanishes."""

    def auxiliary_loss(self, scores, batch):
        nll = -(batch.correct * scores["logprobs"]).sum() / batch.response_mask.sum().clamp(min=1)
        return LossOutput(0.5 * nll, {})


class DetachedEntropy(Right):
    """An entropy bonus without `entropy_gradient = True`."""

    def auxiliary_loss(self, scores, batch):
        return LossOutput(-0.5 * (batch.weights * scores["entropy"]).sum(), {})


class RankNoise(GRPO):
    """Each rank has other advantages."""

    def compute_advantages(self, rollouts):
        generator = torch.Generator().manual_seed(self.global_rank)
        return rollouts.rewards - torch.rand(len(rollouts), generator=generator)


class GlobalRandom(GRPO):
    """A choice by the global generator, with random numbers in the loss too."""

    def select(self, rollouts):
        return torch.rand(len(rollouts)) < 0.5

    def policy_loss(self, logprobs, batch):
        keep = torch.rand_like(logprobs) < 0.9
        return LossOutput((batch.weights * keep * token_losses(logprobs, batch)).sum(), {})


class InPlaceShaping(GRPO):
    """The same in `shape_rewards`."""

    def shape_rewards(self, rollouts):
        rewards = rollouts.rewards
        rewards -= 0.01 * rollouts.lengths
        return rewards


class ShortAdvantages(GRPO):
    """One advantage too few in each response."""

    def compute_advantages(self, rollouts):
        return [
            a * m[1:]
            for a, m in zip(super().compute_advantages(rollouts), rollouts.masks, strict=True)
        ]


class Unsqueezed(GRPO):
    """TRL's `advantages.unsqueeze(1)`, which broadcasts to [B, B, T] here."""

    def policy_loss(self, logprobs, batch):
        ratio = policy_log_ratio(logprobs, batch.old_logprobs, batch.weights).exp()
        return LossOutput(-(batch.weights * ratio * batch.advantages.unsqueeze(1)).sum(), {})


class MisspelledHook(GRPO):
    def compute_advantage(self, rollouts):
        return rollouts.rewards


class TrlHook(GRPO):
    def compute_loss(self, logprobs, batch):
        return LossOutput((batch.weights * token_losses(logprobs, batch)).sum(), {})


class UnoptimizedHead(Right):
    """A parameter of its own, without `parameter_groups`."""

    def build_models(self):
        super().build_models()
        self.log_z = torch.nn.Parameter(torch.zeros(()))

    def auxiliary_loss(self, scores, batch):
        self.log("mine/log_z", self.log_z.detach())
        return LossOutput((batch.weights * (self.log_z - 1) ** 2).sum(), {})


class OwnTemperature(GRPO):
    """An attribute whose name the base class uses."""

    def __init__(self, *args, tau: float = 0.9, **options):
        super().__init__(*args, **options)
        self.temperature = tau

    def compute_advantages(self, rollouts):
        self.log("mine/tau", self.temperature)
        return super().compute_advantages(rollouts) / self.temperature


class UnguardedStd(GRPO):
    def compute_advantages(self, rollouts):
        groups = rollouts.rewards.split(rollouts.group_ids.bincount().tolist())
        return torch.cat([(rewards - rewards.mean()) / rewards.std() for rewards in groups])


class PaddedMean(GRPO):
    """The sequence's log-ratio is divided by the width of the microbatch."""

    def policy_loss(self, logprobs, batch):
        ratio = (logprobs - batch.old_logprobs).mean(1, keepdim=True).exp()
        return -(batch.weights * ratio * batch.advantages).sum()


class Unweighted(GRPO):
    def policy_loss(self, logprobs, batch):
        return (batch.response_mask * token_losses(logprobs, batch)).sum()


class MeanMetric(GRPO):
    def policy_loss(self, logprobs, batch):
        loss_sum, _ = super().policy_loss(logprobs, batch)
        return LossOutput(loss_sum, {"mine/logprob": logprobs.detach().mean()})


class FalselyTokenLevel(GRPO):
    @token_level
    def policy_loss(self, logprobs, batch):
        lengths = batch.response_mask.sum(1, keepdim=True).clamp(min=1)
        return (batch.weights * token_losses(logprobs, batch) / lengths).sum()


class UndetachedWeight(GRPO):
    """CISPO's weight has a gradient."""

    def policy_loss(self, logprobs, batch):
        return (batch.weights * token_losses(logprobs, batch) * logprobs).sum()


class Optimistic(GRPO):
    """The paper's minimum of objectives as a minimum of losses."""

    def policy_loss(self, logprobs, batch):
        clipped = -(logprobs - batch.old_logprobs).exp().clamp(0.8, 1.2) * batch.advantages
        return (batch.weights * token_losses(logprobs, batch).minimum(clipped)).sum()


class ReversedAdvantages(GRPO):
    def compute_advantages(self, rollouts):
        return -super().compute_advantages(rollouts)


class ConstantKL(Right):
    """The KL of the old policy, inside of a loss that has a gradient."""

    scores = ("old_logprobs", "ref_logprobs")

    def policy_loss(self, logprobs, batch):
        kl = kl_to_reference(batch.old_logprobs, batch.ref_logprobs, batch.weights)
        return super().policy_loss(logprobs, batch).loss_sum + 0.1 * kl


class UnusedHead(GRPO):
    def build_models(self):
        super().build_models()
        self.head = torch.nn.Linear(4, 1)

    def parameter_groups(self):
        return [*super().parameter_groups(), {"name": "head", "params": [*self.head.parameters()]}]


class CpuConstant(GRPO):
    """A tensor that is no buffer, so that Lightning does not move it."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.scales = torch.tensor([0.5, 1.0])

    def policy_loss(self, logprobs, batch):
        scales = self.scales[batch.correct.long()]
        return (batch.weights * scales * token_losses(logprobs, batch)).sum()


class LabelInAdvantages(GRPO):
    """Finds the correct responses by their exact advantage, which importance weights change."""

    def compute_advantages(self, rollouts):
        return 2 * rollouts.correct.float() - 1

    def policy_loss(self, logprobs, batch):
        return (batch.weights * (batch.advantages == 1) * token_losses(logprobs, batch)).sum()


class FirstAdvantage(GRPO):
    """Gives a whole response the importance weight of its first token."""

    def policy_loss(self, logprobs, batch):
        first = batch.replaced(advantages=batch.advantages[:, :1] * batch.response_mask)
        return super().policy_loss(logprobs, first)


class OwnCorrection(GRPO):
    """Has importance weights of its own, which `tis_cap=auto` would apply again."""

    def policy_loss(self, logprobs, batch):
        weights = (batch.old_logprobs - batch.engine_logprobs).exp().clamp(max=2)
        return (batch.weights * weights * token_losses(logprobs, batch)).sum()


class KLAsBonus(GRPO):
    """Adds the KL to the reward."""

    credit_scores = ("old_logprobs", "ref_logprobs")

    def shape_rewards(self, rollouts):
        pairs = zip(rollouts.scores["old_logprobs"], rollouts.scores["ref_logprobs"], strict=True)
        return rollouts.rewards + 0.01 * torch.stack([(old - ref).sum() for old, ref in pairs])


class WeightAroundClamp(GRPO):
    """Beyond the KL's bound only the weight has a gradient, which leads away from the reference."""

    scores = ("old_logprobs", "ref_logprobs")

    def auxiliary_loss(self, scores, batch):
        ratio = policy_log_ratio(scores["logprobs"], batch.old_logprobs, batch.weights).exp()
        kl = kl_estimate(scores["logprobs"], batch.ref_logprobs)
        return 0.05 * (batch.weights * ratio * kl.clamp(max=10)).sum()


class UntemperedTopK(GRPO):
    """Forgets the temperature in a small term whose value is constant, as SimKO's ratios are."""

    def policy_scores(self, batch):
        logits = self.policy.lm_head(response_hidden(self.policy, batch))
        top = logits.log_softmax(-1).topk(3).values
        ratio = scatter((top - top.detach()).exp().mean(-1), batch.response_mask)
        return super().policy_scores(batch) | {"top_ratio": ratio}

    def auxiliary_loss(self, scores, batch):
        return -0.01 * (batch.weights * batch.advantages * scores["top_ratio"]).sum()


class TemperedValues(PPO):
    def policy_scores(self, batch):
        scores = super().policy_scores(batch)
        return scores | {"values": scores["values"] / self.temperature}


class DiscountedReplies(GRPO):
    def compute_advantages(self, rollouts):
        pairs = zip(super().compute_advantages(rollouts), rollouts.sizes, strict=True)
        return [advantage * 0.99 ** torch.arange(size) for advantage, size in pairs]


class SizedByLengths(GRPO):
    """Has no advantages for the tokens of replies, so it fails with tools."""

    def compute_advantages(self, rollouts):
        pairs = zip(super().compute_advantages(rollouts), rollouts.lengths, strict=True)
        return [advantage.repeat(length) for advantage, length in pairs]


class UnreadArgument(GRPO):
    def __init__(self, *args, whiten: bool = True, **options):
        super().__init__(*args, **options)
        self.whiten = whiten


class DroppedArgument(GRPO):
    """Names an argument of its parent, and does not pass it on."""

    def __init__(self, *args, reward_scale: Literal["zero_one", "plus_minus_one"] = "zero_one"):
        super().__init__(*args)
