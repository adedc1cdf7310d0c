"""Keeps questions without a usable reference answer out of a validation's accuracy."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from rlzoo.callbacks.source_metrics import ungraded
from rlzoo.rewards.held_out_rows import unreadable_references, voted_questions
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import UNVERIFIABLE, Rollouts
from rlzoo.utils.ranks import all_gather, world

if TYPE_CHECKING:
    from rlzoo.rollouts.generate import RolloutGenerator


def without_unreadable(rollouts: Rollouts, generator: RolloutGenerator) -> Rollouts:
    """Marks the responses to questions with an unreadable reference answer as ungraded.

    All ranks must call it.
    """
    is_unverifiable = rollouts.verdicts == UNVERIFIABLE
    if not (is_unverifiable & ~ungraded(rollouts)).any():
        return rollouts
    if getattr(generator.environment, "may_give_reward", False):
        return rollouts
    scored = {*rollouts.group_ids[~is_unverifiable].tolist()}
    unscored = [prompt for i, prompt in enumerate(rollouts.prompts) if i not in scored]
    ids = set[str]()
    if world()[0] == 0:
        tried = unscored if generator.environment is None else ()
        size = generator.group_sizes[0]
        ids = unreadable_references(generator.reward, rollouts.prompts, tried, size)
    mask = responses_to(rollouts, all_gather(ids)[0])
    verdicts = rollouts.verdicts.masked_fill(mask, UNVERIFIABLE)
    return replace(rollouts, verdicts=verdicts, ungraded_mask=ungraded(rollouts) | mask)


def separate_votes(rollouts: Rollouts, reward: WeightedReward) -> tuple[Rollouts, dict[str, float]]:
    """Takes the responses that only a majority vote has graded out of the accuracy.

    Returns:
        The rollouts, and the metric `agreement` if there are such responses.
    """
    is_voted = responses_to(rollouts, voted_questions(reward, rollouts.prompts))
    if not is_voted.any():
        return rollouts, {}
    agreement = {"agreement": float(rollouts.correct[is_voted].double().mean())}
    if is_voted.all():
        return replace(rollouts, has_verdicts=False), agreement
    return replace(rollouts, ungraded_mask=ungraded(rollouts) | is_voted), agreement


def responses_to(rollouts: Rollouts, ids: Collection[str]) -> Tensor:
    """Marks the responses to the prompts with these ids, [N] bool."""
    is_chosen = torch.tensor([prompt.id in ids for prompt in rollouts.prompts], dtype=torch.bool)
    return is_chosen[rollouts.group_ids]
