"""Turns the responses of a rollout step into updates: which train, their advantages and scores."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from rlzoo.learning.advantages import group_stats, response_advantages
from rlzoo.learning.microbatching import token_weights
from rlzoo.learning.selection import kept_indices
from rlzoo.loop import planning
from rlzoo.loop.stored_responses import add_stored_responses
from rlzoo.models.logprobs import shared_lengths, shares_prompts
from rlzoo.ranks import all_gather
from rlzoo.samplers.base import Sampler

if TYPE_CHECKING:
    from rlzoo.algos.base import PolicyAlgorithm
    from rlzoo.types import Credit, Rollouts, Update


def prepare_updates(
    rollouts: Rollouts,
    algo: PolicyAlgorithm,
    on_progress: Callable[[int], None] = planning.ignore_progress,
    sampler: Sampler | None = None,
) -> list[Update]:
    """Turns rollouts into this rank's microbatches: filter, compute advantages, score, pack. The
    sampler may exclude responses from training and weight the others."""
    sampler = sampler or Sampler()
    batch, indices = filter_rollouts(rollouts, algo, sampler)
    batch = add_stored_responses(algo, batch)
    planning.begin_step(algo, batch)
    groups = planning.training_groups(algo, batch)
    weights = sampler.weigh(batch) if len(batch) else None
    if weights is not None:
        batch.weights = weights if batch.weights is None else batch.weights * weights
    credit = score_and_credit(batch, groups, algo, on_progress)
    batch.needs_forward = torch.zeros(len(batch), dtype=torch.bool)
    batch.needs_forward[sorted(algo.logprob_passes.with_gradient(groups, credit))] = True
    advantages = response_advantages(batch, credit if algo.uses_advantages else None)
    record_results(rollouts, batch, indices, advantages)
    trained = sorted(i for group in groups for i in group)
    skipped = [i for i in trained if not batch.needs_forward[i]]
    record_means(batch, algo, [i for i in skipped if i < len(indices)], not batch.replayed)
    record_means(batch, algo, [i for i in skipped if i >= len(indices)], on_policy=False)
    rank = algo.trainer.global_rank
    world_size = algo.trainer.world_size
    updates = planning.plan_updates(algo, batch, groups, credit, rank=rank, world_size=world_size)
    if shares_prompts(algo.policy):
        batches = (batch for update in updates for batch in update.microbatches)
        shared = sum(int(shared_lengths(batch).sum()) for batch in batches)
        rollouts.shared_tokens = sum(all_gather(shared))
    record_token_usage(rollouts, algo, [indices[i] for i in trained if i < len(indices)])
    record_passes(batch, algo, trained, rollouts.shared_tokens)
    return updates


def score_and_credit(
    rollouts: Rollouts,
    groups: list[list[int]],
    algo: PolicyAlgorithm,
    on_progress: Callable[[int], None],
) -> Credit:
    """Computes scores and advantages. Advantages that need no score come first, since responses
    without an advantage may then need no score."""
    if algo.logprob_passes.advantages_need_scores:
        planning.score(algo, rollouts, groups, on_progress)
        return planning.credit(algo, rollouts)
    credit = planning.credit(algo, rollouts)
    to_score = algo.logprob_passes.groups_to_score(rollouts, groups, credit)
    planning.score(algo, rollouts, to_score, on_progress)
    return credit


def filter_rollouts(
    rollouts: Rollouts, algo: PolicyAlgorithm, sampler: Sampler
) -> tuple[Rollouts, list[int]]:
    """The responses that advantages are computed from, and their indices.

    Responses whose reward does not count are left out. So are those that the sampler excludes from
    training, unless advantages compare with them too (`Sampler.baseline`).
    """
    rollouts.drop_truncated |= algo.overlong_filter
    indices = (~rollouts.excluded).nonzero()[:, 0].tolist()
    batch = rollouts.included()
    batch.sampler_mask = sampler.keep(batch) if len(batch) else None
    kept = [indices[i] for i in kept_indices(batch)]
    compares_with_all = sampler.baseline == "drawn" and algo.uses_advantages
    if batch.sampler_mask is not None and not compares_with_all:
        batch = rollouts.at(kept)
        indices = kept
    rollouts.sampler_mask = at_indices(torch.ones(len(kept), dtype=torch.bool), kept, len(rollouts))
    return batch, indices


def record_results(
    rollouts: Rollouts, batch: Rollouts, indices: list[int], advantages: Tensor
) -> None:
    """Stores what was computed of the rollouts at `indices`, with their advantages [len(batch)],
    with all rollouts, for the logs. `batch` has them first, and then any stored responses."""
    assert batch.selected is not None, "set by training_groups"
    if batch is not rollouts:
        for name, scores in batch.scores.items():
            by_index = dict(zip(indices, scores[: len(indices)], strict=True))
            rollouts.scores[name] = [by_index.get(i, torch.zeros(0)) for i in range(len(rollouts))]
    rollouts.selected = at_indices(batch.selected, indices, len(rollouts))
    rollouts.advantages = at_indices(advantages, indices, len(rollouts))
    assert batch.needs_forward is not None, "set by prepare_updates"
    rollouts.needs_forward = at_indices(batch.needs_forward, indices, len(rollouts))
    rollouts.with_stored = batch if len(batch) > len(indices) else None


def at_indices(values: Tensor, indices: list[int], size: int) -> Tensor:
    """[size] the first values at their indices, 0 elsewhere."""
    result = values.new_zeros(size)
    result[indices] = values[: len(indices)]
    return result


def record_token_usage(rollouts: Rollouts, algo: PolicyAlgorithm, trained: list[int]) -> None:
    """Records how many of the generated tokens are trained on."""
    assert rollouts.advantages is not None, "see record_results"
    trains = torch.zeros(len(rollouts), dtype=torch.bool)
    trains[trained] = True
    lengths = rollouts.lengths.tolist()
    has_advantage = (rollouts.advantages != 0).tolist()
    algo.ledger.record_token_usage(lengths, trains.tolist(), has_advantage)


def record_passes(
    rollouts: Rollouts, algo: PolicyAlgorithm, trained: list[int], shared_tokens: int
) -> None:
    """Records the tokens of the training passes, and those that need no pass."""
    assert rollouts.needs_forward is not None, "set by prepare_updates"
    tokens = algo.passes * sum(rollouts.num_tokens(i) for i in trained if rollouts.needs_forward[i])
    tokens -= shared_tokens
    algo.ledger.record_passes("training", tokens, backward=True)
    if saved := algo.passes * sum(map(rollouts.num_tokens, trained)) - tokens:
        algo.ledger.counts["saved/training"] += saved


def record_means(
    rollouts: Rollouts, algo: PolicyAlgorithm, skipped: list[int], on_policy: bool
) -> None:
    """Adds responses without a pass to the means of the step, on one rank. Their loss is 0, and the
    mean of -log p over the tokens that a policy generates is its entropy."""
    if not skipped or algo.trainer.global_rank > 0:
        return
    lengths = rollouts.lengths[skipped]
    masks = rollouts.masks
    weights = torch.ones(len(rollouts)) if rollouts.weights is None else rollouts.weights
    limit = algo.max_response_tokens
    weights = token_weights(lengths, weights[skipped], algo.aggregation, limit).per_token
    sums = {"loss": torch.zeros(())}
    if on_policy:
        logprobs = [rollouts.engine_logprobs[i][masks[i]].sum() for i in skipped]
        sums["entropy"] = -algo.passes * (weights * torch.stack(logprobs)).sum()
    algo.means.update(sums, algo.passes * (weights * lengths).sum().to(algo.device))


def missing_signal(rollouts: Rollouts, algo: PolicyAlgorithm) -> str | None:
    """Why no response of a rollout step has a gradient; None if one has, or if there is none."""
    rollouts = rollouts.with_stored or rollouts
    assert rollouts.needs_forward is not None, "set by prepare_updates"
    if not len(rollouts) or rollouts.needs_forward.any():
        return None
    names = ("old_logprobs", "teacher_logprobs")
    policy, teacher = (rollouts.scores.get(name, []) for name in names)
    if any(map(len, teacher)) and all(map(torch.equal, policy, teacher)):
        return "the teacher's log-probs are those of the policy"
    is_degenerate = group_stats(rollouts.rewards, rollouts.group_ids).degenerate.all()
    if is_degenerate and not algo.credit_scores:  # else advantages depend on more than rewards
        return "all responses of each prompt have the same reward"
    return "no response has an advantage"
