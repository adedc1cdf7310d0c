"""Converts the results of an algorithm's hooks, and checks their shapes and that ranks agree."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from torch import Tensor

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.algos.base.run_warnings import Mistake
from rlzoo.errors import UserError
from rlzoo.learning.advantages import as_credit
from rlzoo.learning.selection import Selection
from rlzoo.types import Credit, Rollouts
from rlzoo.types.conversion import (
    as_integers,
    as_mask,
    as_numbers,
    as_response_values,
    as_vector,
    describe_result,
    has_items,
)
from rlzoo.utils.overriding import overrides
from rlzoo.utils.ranks import all_gather, world

if TYPE_CHECKING:
    from rlzoo.algos.distillation.base import Distillation

# Advantages may differ between ranks by this fraction of the largest advantage, since GPUs may
# round the same computation differently.
RANK_TOLERANCE = 0.01


def source_of(algo: PolicyAlgorithm, hook: str) -> str:
    return f"{type(algo).__name__}.{hook} returned"


def checked_selection(algo: PolicyAlgorithm, result: Any, count: int) -> Selection:
    """Converts what `select` returned for `count` responses to a mask or to lists of indices."""
    source = source_of(algo, "select")
    message = (
        f"{source} {describe_result(result)} for {count} responses. Return a tensor with one bool"
        " for each response, or lists of indices."
    )
    if not has_items(result) and not isinstance(result, Set):
        raise UserError(message)
    if isinstance(result, Tensor) and (result.ndim == 1 or result.shape == (count, 1)):
        mask = as_numbers(result, source).cpu().flatten()
        if mask[count:].any() or mask.isnan().any():
            raise UserError(message)
        if len(mask) != count or (mask != mask.bool()).any():
            algo.warn_once.report_mistake(Mistake("hooks", "select"), message)
        return mask.bool()
    items = [*result]
    if all(map(is_index_list, items)):
        return [checked_indices(item, source, count) for item in items]
    if len(items) != count:
        raise UserError(message)
    return as_mask(as_vector(items, source, count), source)


def is_index_list(item: Any) -> bool:
    if isinstance(item, Iterator | Set):
        return True
    return has_items(item) and not any(map(is_boolean, item))


def is_boolean(value: object) -> bool:
    if isinstance(value, Tensor):
        return value.dtype == torch.bool
    return isinstance(value, bool | np.bool_)


def checked_indices(group: Any, source: str, count: int) -> list[int]:
    indices = as_integers(group, source)
    if outside := [i for i in indices if not -count <= i < count]:
        raise UserError(f"{source} the index {outside[0]}, but there are {count} responses.")
    return [i % count for i in indices]


def checked_rewards(algo: PolicyAlgorithm, result: Any, count: int) -> Tensor:
    """Converts what `shape_rewards` returned for `count` responses to [N] float32."""
    return as_vector(result, source_of(algo, "shape_rewards"), count).float()


def checked_credit(algo: PolicyAlgorithm, result: Any, rollouts: Rollouts) -> Credit:
    """Converts what `compute_advantages` returned to tensors."""
    hook = f"{type(algo).__name__}.compute_advantages"
    credit = as_credit(result, len(rollouts), hook)
    targets = {name: squeeze_single(x, rollouts) for name, x in credit.targets.items()}
    return Credit(squeeze_single(credit.advantages, rollouts), targets)


def squeeze_single(values: Tensor | Sequence[Tensor], rollouts: Rollouts) -> Tensor | list[Tensor]:
    """Turns a tensor [1] that stands for all tokens of its response into a scalar."""
    if isinstance(values, Tensor):
        return values
    pairs = zip(values, rollouts.sizes, strict=True)
    return [row[0] if row.shape == (1,) and size != 1 else row for row, size in pairs]


def teacher_indices(algo: PolicyAlgorithm, rollouts: Rollouts) -> Tensor:
    """Calls `assign_teachers`, and returns its result as [N] int64."""
    source = source_of(algo, "assign_teachers")
    indices = as_vector(cast("Distillation", algo).assign_teachers(rollouts), source, len(rollouts))
    return torch.tensor(as_integers(indices, source))


def convert_added_scores(algo: PolicyAlgorithm, rollouts: Rollouts) -> None:
    """Converts the declared scores to tensors, after `add_scores` has stored its own."""
    source = f"{type(algo).__name__}.add_scores stored"
    scores: dict[str, Any] = rollouts.scores
    for name in scores.keys() & {*algo.logprob_passes.read_scores}:
        what = f"the score {name}"
        values = as_response_values(scores[name], source, len(rollouts), what, keeps_discrete=True)
        scores[name] = squeeze_single(values, rollouts)


def convert_assigned_fields(algo: PolicyAlgorithm, rollouts: Rollouts) -> None:
    """Converts the rewards and weights, which a hook may have replaced, to [N] float32."""
    for name in ("rewards", "weights"):
        if (values := getattr(rollouts, name)) is not None:
            source = f"{type(algo).__name__} set rollouts.{name} to"
            setattr(rollouts, name, as_vector(values, source, len(rollouts)).float())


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
            if shape not in ((), (1,), (size,)):
                raise UserError(
                    f"{source} with shape {list(shape)} for a response of {size} tokens. The loss"
                    " needs one number for the response, or one per token."
                )


def compare_selections(algo: PolicyAlgorithm, groups: Sequence[Sequence[int]]) -> None:
    """Checks that `select` chose the same responses on all ranks. All ranks must call it."""
    if world()[1] == 1 or not overrides(algo, "select"):
        return
    first, *others = all_gather([[int(i) for i in group] for group in groups])
    if any(other != first for other in others):
        report_differing_ranks(algo, "select")


def compare_advantages(algo: PolicyAlgorithm, credit: Credit) -> None:
    """Checks that the ranks have computed the same advantages. All ranks must call it."""
    if world()[1] == 1:
        return
    advantages = credit.advantages
    is_flat = isinstance(advantages, Tensor) and advantages.ndim == 1
    sums = torch.as_tensor(advantages).tolist() if is_flat else [*map(weighted_sum, advantages)]
    first, *others = (torch.tensor(x, dtype=torch.float32) for x in all_gather(sums))
    tolerance = RANK_TOLERANCE * float(first.nan_to_num().abs().max()) + 1e-6
    if any((other - first).abs().gt(tolerance).any() for other in others):
        report_differing_ranks(algo, "compute_advantages")


def weighted_sum(values: Tensor) -> float:
    """Returns an order-dependent checksum of one response's values, of shape [] or [L]."""
    flat = torch.as_tensor(values).detach().to("cpu", torch.float32).flatten()
    return float((flat * torch.arange(len(flat)).cos()).sum())


def report_differing_ranks(algo: PolicyAlgorithm, hook: str) -> None:
    algo.warn_once.report_mistake(
        Mistake("ranks", hook),
        f"{type(algo).__name__}.{hook} returned different results on different ranks. This makes"
        " the update incorrect, because each rank trains on its slice of a result that all ranks"
        " must share. Base the result on `rollouts`, not on the rank or its microbatches, and seed"
        " any randomness with rollouts.rollout_step.",
    )
