"""Explains why the responses of a rollout step teach nothing."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from rlzoo.learning.advantages import group_stats
from rlzoo.learning.selection import (
    single_warning,
)
from rlzoo.logs.early_ends import early_ends
from rlzoo.types import Credit, Rollouts

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm


def warn_of_single_responses(algo: PolicyAlgorithm, rollouts: Rollouts, credit: Credit) -> None:
    """Warns once if many responses teach nothing because they are alone in their group."""
    if algo.smallest_group == 1:
        return
    assert rollouts.selected is not None, "set by training_groups"
    is_nonzero = [algo.uses_advantages and bool(x.any()) for x in credit.advantages]
    has_advantage = rollouts.selected & torch.tensor(is_nonzero, dtype=torch.bool)
    if warning := single_warning(rollouts, has_advantage, type(algo).__name__):
        algo.warn_once(warning, kind="single responses")


def missing_signal(rollouts: Rollouts, algo: PolicyAlgorithm) -> str | None:
    """Explains why no response of a rollout step has a gradient.

    Returns None if some response has one, or if the step has no responses.
    """
    rollouts = rollouts.with_stored or rollouts
    assert rollouts.needs_forward is not None, "set by prepare_updates"
    if not len(rollouts) or rollouts.needs_forward.any():
        return None
    if (ends := early_ends(rollouts.episodes)) and ends.are_most:
        return ends.title.lower()
    if algo.traits.compares_distributions and not algo.uses_advantages:
        return "no response has a teacher or a teacher hint"
    names = ("old_logprobs", "teacher_logprobs")
    policy, teacher = (rollouts.scores.get(name, []) for name in names)
    if (
        any(map(len, teacher))
        and len(policy)
        and all(map(torch.equal, policy, teacher, strict=False))
    ):
        return "the teacher's log-probs are identical to the policy's"
    is_degenerate = group_stats(rollouts.rewards, rollouts.group_ids).degenerate.all()
    # Blame equal rewards only if the advantages come from rewards alone. `credit_scores` lists
    # further inputs of the advantages, such as log-probs.
    if is_degenerate and not algo.credit_scores:
        return "all responses to each prompt have the same reward"
    return "no response has a nonzero advantage"
