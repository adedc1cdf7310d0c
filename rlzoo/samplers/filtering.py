"""Applies a sampler's choice of responses, and its loss weights, to a rollout step."""

import dataclasses

import torch
from torch import Tensor

from rlzoo.learning.selection import at_indices, kept_indices
from rlzoo.samplers.base import Sampler
from rlzoo.samplers.hook_results import checked_mask, checked_weights
from rlzoo.types import Rollouts


def filter_by_sampler(
    rollouts: Rollouts, sampler: Sampler, has_baseline: bool = True
) -> tuple[Rollouts, list[int]]:
    """Returns the responses that advantages are computed from, and their indices.

    Responses whose reward must be ignored (`Rollouts.excluded`) are left out. So are those that the
    sampler excludes from training, unless they still count in their group's baseline
    (`Sampler.baseline`). It also sets `sampler_mask`, both in `rollouts` and in the result.

    Args:
        has_baseline: False if the loss uses no advantages.
    """
    indices = (~rollouts.excluded).nonzero()[:, 0].tolist()
    batch = rollouts.included()
    batch.sampler_mask = kept_by_sampler(batch, rollouts.before_extension, sampler)
    kept = [indices[i] for i in kept_indices(batch)]
    compares_with_all = sampler.baseline == "drawn" and has_baseline
    if batch.sampler_mask is not None and not compares_with_all:
        batch = rollouts.at(kept)
        indices = kept
    rollouts.sampler_mask = mask_of(kept, len(rollouts))
    return batch, indices


def kept_by_sampler(batch: Rollouts, own: Rollouts | None, sampler: Sampler) -> Tensor | None:
    """Returns the mask of responses that the sampler keeps, [N] bool, or None for all.

    `own` holds the step's responses from before `extend_rollouts`. If it is given, the sampler
    chooses only among those, and all added responses are kept.
    """
    if own is None:
        return checked_mask(sampler, batch)
    own = dataclasses.replace(own, drop_truncated=batch.drop_truncated).included()
    kept = checked_mask(sampler, own)
    if kept is None:
        return None
    assert own.serial_numbers is not None and batch.serial_numbers is not None
    return ~torch.isin(batch.serial_numbers, own.serial_numbers[~kept])


def select_and_weigh(rollouts: Rollouts, sampler: Sampler) -> None:
    """Sets `baseline_mask`, `selected` and `weights`, for a loss that trains on all it is allowed.

    The values are those that GRPO would train with. A response that is not selected has weight 0.
    """
    batch, indices = filter_by_sampler(rollouts, sampler)
    assert rollouts.sampler_mask is not None
    batch.selected = rollouts.sampler_mask[indices]
    weights = checked_weights(sampler, batch)
    if weights is None:
        weights = torch.ones(len(batch))
    rollouts.baseline_mask = mask_of(indices, len(rollouts))
    rollouts.selected = rollouts.sampler_mask
    rollouts.weights = at_indices(weights, indices, len(rollouts)) * rollouts.selected


def mask_of(indices: list[int], size: int) -> Tensor:
    return at_indices(torch.ones(len(indices), dtype=torch.bool), indices, size)
