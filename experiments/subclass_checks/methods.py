"""Ten correct algorithms, each with the central idea of a published method."""

from typing import Any

import torch
from torch import Tensor

from rlzoo import GRPO
from rlzoo.learning.losses import LossOutput, policy_log_ratio, zero_without_advantage
from rlzoo.learning.selection import Selection, unsolved_groups
from rlzoo.rollouts.extension import ResponseGenerator
from rlzoo.types import RolloutBatch, Rollouts


class OPO(GRPO):
    """The baseline is the group's mean reward, weighted by length."""

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        advantages = torch.zeros(len(rollouts))
        sampled = torch.stack([mask.sum() for mask in rollouts.masks])
        for group in rollouts.group_ids.unique():
            members = rollouts.group_ids == group
            rewards = rollouts.rewards[members]
            lengths = sampled[members]
            baseline = (lengths * rewards).sum() / lengths.sum().clamp(min=1)
            advantages[members] = rewards - baseline
        return advantages


class NegativeReinforcement(GRPO):
    """NSR: wrong responses are penalized, and correct ones do not train."""

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        return torch.where(rollouts.correct, 0.0, -1.0)


class GFPO(GRPO):
    """The shorter half of each group trains, and is standardized by itself."""

    def select(self, rollouts: Rollouts) -> Tensor:
        selected = torch.zeros(len(rollouts), dtype=torch.bool)
        for group in rollouts.group_ids.unique():
            members = (rollouts.group_ids == group).nonzero()[:, 0]
            order = rollouts.lengths[members].argsort(stable=True)
            count = max(2, len(members) // 2)
            selected[members[order[:count]]] = True
        return selected

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        advantages = torch.zeros(len(rollouts))
        for group in rollouts.group_ids.unique():
            members = (rollouts.group_ids == group) & rollouts.selected
            rewards = rollouts.rewards[members]
            if len(rewards) > 1:
                advantages[members] = (rewards - rewards.mean()) / (rewards.std() + 1e-6)
        return advantages


class GMPO(GRPO):
    """A response's ratio is the geometric mean of its tokens' clipped ratios."""

    def __init__(self, *args: Any, **options: Any) -> None:
        options.setdefault("aggregation", "seq_mean_token_mean")
        super().__init__(*args, **options)

    @zero_without_advantage
    def policy_loss(self, logprobs: Tensor, batch: RolloutBatch) -> LossOutput:
        log_ratio = policy_log_ratio(logprobs, batch.old_logprobs, batch.weights)
        sign = batch.advantages.sign()
        clipped = sign * (sign * log_ratio).clamp(max=0.4)
        count = (batch.weights != 0).sum(1, keepdim=True).clamp(min=1)
        ratio = (clipped.sum(1, keepdim=True) / count).exp()
        return LossOutput(-(batch.weights * ratio * batch.advantages).sum(), {})


class EntropyAdvantage(GRPO):
    """Adds a bounded entropy term to each token's advantage ("Reasoning with Exploration")."""

    credit_scores = ("entropy",)

    def compute_advantages(self, rollouts: Rollouts) -> list[Tensor]:
        outcomes = super().compute_advantages(rollouts)
        advantages = []
        for outcome, entropy in zip(outcomes, rollouts.scores["entropy"], strict=True):
            bonus = torch.minimum(0.4 * entropy, outcome.abs() / 2)
            advantages.append(outcome + bonus)
        return advantages


class PositiveLikelihood(GRPO):
    """VAPO's supervised term on the correct responses."""

    def auxiliary_loss(self, scores: dict[str, Tensor], batch: RolloutBatch) -> LossOutput:
        weights = batch.weights * batch.correct
        logprobs = torch.where(weights != 0, scores["logprobs"], 0.0)
        return LossOutput(-0.1 * (weights * logprobs).sum(), {})


class RENT(GRPO):
    """The reward is the negative mean entropy of a response; no answer is needed."""

    credit_scores = ("entropy",)

    def shape_rewards(self, rollouts: Rollouts) -> Tensor:
        rewards = []
        for entropy, mask in zip(rollouts.scores["entropy"], rollouts.masks, strict=True):
            rewards.append(-entropy[mask].sum() / mask.sum().clamp(min=1))
        return torch.stack(rewards)


class MovingAnchor(GRPO):
    """WARP's KL to a moving average of the policy."""

    def __init__(self, *args: Any, kl_coef: float = 0.1, **options: Any) -> None:
        super().__init__(*args, kl_coef=kl_coef, **options)

    def select(self, rollouts: Rollouts) -> Selection:
        if self.kl_coef:
            self.reset_reference(rate=0.01)
        return super().select(rollouts)


class SingleStream(GRPO):
    """SPO's running value of each prompt as the baseline, with a fixed rate of forgetting."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.tracked: dict[str, float] = {}

    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        gaps = torch.zeros(len(rollouts))
        for group in rollouts.group_ids.unique():
            members = rollouts.group_ids == group
            prompt_id = rollouts.prompts[group].id
            value = self.tracked.get(prompt_id, 0.5)
            gaps[members] = rollouts.rewards[members] - value
            self.tracked[prompt_id] = value + 0.1 * float(gaps[members].mean())
        return (gaps - gaps.mean()) / (gaps.std(correction=0) + 1e-6)

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        super().on_save_checkpoint(checkpoint)
        checkpoint["tracked"] = dict(self.tracked)

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        super().on_load_checkpoint(checkpoint)
        self.tracked = dict(checkpoint["tracked"])


class DARS(GRPO):
    """Hard prompts, here those without a correct response, get a second round of responses."""

    def extend_rollouts(self, rollouts: Rollouts, generator: ResponseGenerator) -> Rollouts:
        unsolved = unsolved_groups(rollouts.correct, rollouts.group_ids)
        hard = [rollouts.prompts[group] for group in rollouts.group_ids[unsolved].unique()]
        if not hard:
            return rollouts
        return Rollouts.join([rollouts, generator.generate(hard, 4)])
