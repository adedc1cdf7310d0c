"""The steps from rollouts to microbatches, which call the hooks of an algorithm.

`rlzoo.loop.updates.prepare_updates` has their order.
"""

import dataclasses
from collections.abc import Callable, Sequence

import torch

from rlzoo.algos.base import PolicyAlgorithm
from rlzoo.compatibility.moved_methods import honors_override
from rlzoo.learning import microbatching
from rlzoo.learning.advantages import as_credit
from rlzoo.learning.selection import add_unselected, selected_groups, warn_if_single
from rlzoo.types import Credit, DeclaredScores, Rollouts, Update


def ignore_progress(n: int) -> None:
    """Shows no progress."""


@honors_override
def begin_step(algo: PolicyAlgorithm, rollouts: Rollouts) -> None:
    """Starts a rollout step, before anything is computed from its responses."""
    algo.rollout_step = rollouts.rollout_step
    algo.logprob_passes.begin_step(rollouts)


@honors_override
def training_groups(algo: PolicyAlgorithm, rollouts: Rollouts) -> list[list[int]]:
    """Indices of the responses to train on, in lists that must stay in one update.

    Sets `rollouts.selected`. With `rejected=zero`, responses that are not selected stay, with
    advantage 0.
    """
    if algo.smallest_group > 1 and not algo.has_warned_of_single_responses:
        name = type(algo).__name__
        algo.has_warned_of_single_responses = warn_if_single(rollouts, name)
    selection = algo.select(rollouts) if len(rollouts) else []
    groups = selected_groups(selection, algo.excluded(rollouts))
    rollouts.selected = torch.zeros(len(rollouts), dtype=torch.bool)
    rollouts.selected[[i for group in groups for i in group]] = True
    return add_unselected(groups, rollouts) if algo.rejected == "zero" else groups


@honors_override
def credit(algo: PolicyAlgorithm, rollouts: Rollouts) -> Credit:
    """The advantages, which are 0 for responses that stay without being selected."""
    if not len(rollouts):
        return Credit(torch.zeros(0))
    scores = DeclaredScores(rollouts.scores)
    if algo.logprob_passes.uses_engine_logprobs:
        scores["old_logprobs"] = rollouts.engine_logprobs
    rollouts = dataclasses.replace(rollouts, scores=scores)
    assert rollouts.selected is not None, "set by training_groups"
    shaped = dataclasses.replace(rollouts, rewards=algo.shape_rewards(rollouts))
    source = f"{type(algo).__name__}.compute_advantages"
    credit = as_credit(algo.compute_advantages(shaped), len(rollouts), source)
    if algo.rejected == "zero":
        pairs = zip(credit.advantages, rollouts.selected, strict=True)
        credit = credit._replace(advantages=[a if train else 0 * a for a, train in pairs])
    if algo.teachers is not None and algo.uses_advantages:
        credit = algo.teachers.add_advantages(credit, rollouts)
    return credit


@honors_override
def score(
    algo: PolicyAlgorithm,
    rollouts: Rollouts,
    groups: Sequence[Sequence[int]],
    on_progress: Callable[[int], None] = ignore_progress,
) -> None:
    """Computes `rollouts.scores` that the training of these groups needs."""
    algo.logprob_passes.score(rollouts, groups, on_progress)
    if algo.teachers is not None:
        algo.teachers.score(algo, rollouts, groups)
    algo.add_scores(rollouts)


@honors_override
def plan_updates(
    algo: PolicyAlgorithm,
    rollouts: Rollouts,
    groups: Sequence[Sequence[int]],
    credit: Credit,
    *,
    rank: int = 0,
    world_size: int = 1,
) -> list[Update]:
    """This rank's microbatches of each optimizer step of a rollout step."""
    steps = microbatching.plan_updates(
        groups,
        rollouts.lengths,
        [rollouts.num_tokens(i) for i in range(len(rollouts))],
        rollouts.weights,
        rollouts.needs_forward,
        None if algo.splits_groups else rollouts.group_ids.tolist(),
        updates=algo.updates,
        passes=algo.passes,
        budget=algo.tokens_per_microbatch,
        padded=algo.pads,
        rank=rank,
        world_size=world_size,
        aggregation=algo.aggregation,
        max_length=algo.max_response_tokens,
        seed=algo.seed,
        rollout_step=rollouts.rollout_step,
    )
    updates = []
    for index, plans in enumerate(steps):
        scored = algo.logprob_passes.with_update_scores(rollouts, index)
        batches = [
            microbatching.microbatch(scored, plan, credit, algo.pad_token_id) for plan in plans
        ]
        updates.append(Update(batches, index, last=index == len(steps) - 1))
    return updates
