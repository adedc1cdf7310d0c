"""Checks that the results of an algorithm's hooks have the right shape and match across ranks.

A result that cannot be trained on raises an error. A result that can be, but is probably not what
was intended, logs a warning.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.errors import UserError
from rlzoo.learning.losses import describe_result
from rlzoo.learning.selection import Selection
from rlzoo.loop.mistakes import Mistake, warn_of_mistake
from rlzoo.types import Credit, Rollouts
from rlzoo.utils.overriding import overrides
from rlzoo.utils.ranks import all_gather, world

# Advantages may differ between ranks by this fraction of the largest advantage, since GPUs may
# round the same computation differently.
RANK_TOLERANCE = 0.01


def checked_selection(algo: PolicyAlgorithm, result: Any, count: int) -> Selection:
    """Checks what the hook `select` returned for `count` responses, and returns it."""
    message = (
        f"{type(algo).__name__}.select returned {describe_result(result)} for {count} responses."
        " Return a tensor with one bool for each response, or lists of indices."
    )
    if isinstance(result, Tensor):
        if result.ndim == 0 or result[count:].any():
            raise UserError(message)
        has_indices = not result.is_floating_point() and bool((result > 1).any())
        if result.shape not in ((count,), (count, 1)) or has_indices:
            warn_of_mistake(algo, Mistake("hooks", "select"), message)
        return result
    try:
        return [list(group) for group in result]
    except TypeError as error:
        raise UserError(message) from error


def check_shaped_rewards(algo: PolicyAlgorithm, result: object, count: int) -> None:
    if isinstance(result, Tensor) and result.shape == (count,):
        return
    warn_of_mistake(
        algo,
        Mistake("hooks", "shape_rewards"),
        f"{type(algo).__name__}.shape_rewards returned {describe_result(result)} for {count}"
        " responses. Return a tensor with one reward for each response.",
    )


def check_token_values(algo: PolicyAlgorithm, rollouts: Rollouts, credit: Credit) -> None:
    """Raises a UserError unless advantages, targets and scores match the responses' lengths."""
    name = type(algo).__name__
    sources: dict[str, Tensor | Sequence[Tensor]] = {}
    sources[f"{name}.compute_advantages returned advantages"] = credit.advantages
    for target, values in credit.targets.items():
        sources[f"{name}.compute_advantages returned the target {target}"] = values
    for score in rollouts.scores.keys() & {*algo.logprob_passes.read_scores} - {"old_logprobs"}:
        source = f"{name}.score_batch, policy_scores or add_scores gave the score {score}"
        sources[source] = rollouts.scores[score]
    for source, values in sources.items():
        if isinstance(values, Tensor) and values.shape == (len(rollouts),):
            continue
        for i in rollouts.forward_indices:
            size = len(rollouts.responses[i])
            shape = tuple(torch.as_tensor(values[i]).shape)
            if shape not in ((), (1,), (size,), (1, 1), (1, size)):
                raise UserError(
                    f"{source} of the shape {list(shape)} for a response of {size} tokens. The loss"
                    " needs one number for the response, or one for each of its tokens."
                )


def compare_selections(algo: PolicyAlgorithm, groups: Sequence[Sequence[int]]) -> None:
    """Warns if `select` chose different responses on different ranks. All ranks must call it."""
    if world()[1] == 1 or not overrides(algo, "select"):
        return
    first, *others = all_gather([[int(i) for i in group] for group in groups])
    if any(other != first for other in others):
        warn_of_ranks(algo, "select")


def compare_advantages(algo: PolicyAlgorithm, credit: Credit) -> None:
    """Warns if the ranks have computed different advantages. All ranks must call it."""
    if world()[1] == 1:
        return
    advantages = credit.advantages
    is_flat = isinstance(advantages, Tensor) and advantages.ndim == 1
    sums = torch.as_tensor(advantages).tolist() if is_flat else [*map(weighted_sum, advantages)]
    first, *others = (torch.tensor(x, dtype=torch.float32) for x in all_gather(sums))
    tolerance = RANK_TOLERANCE * float(first.nan_to_num().abs().max()) + 1e-6
    if any((other - first).abs().gt(tolerance).any() for other in others):
        warn_of_ranks(algo, "compute_advantages")


def weighted_sum(values: Tensor) -> float:
    """Returns an order-dependent checksum of one response's values, of shape [] or [L]."""
    flat = torch.as_tensor(values).detach().to("cpu", torch.float32).flatten()
    return float((flat * torch.arange(len(flat)).cos()).sum())


def warn_of_ranks(algo: PolicyAlgorithm, hook: str) -> None:
    warn_of_mistake(
        algo,
        Mistake("ranks", hook),
        f"{type(algo).__name__}.{hook} has different results on different ranks, so the update is"
        " wrong: each rank trains on a part of what it takes for the common result. Decide by"
        " `rollouts`, not by the rank or its microbatches, and seed a random choice with"
        " rollouts.rollout_step.",
    )
