"""Tracks each token's age: how many optimizer steps ago the policy sampled it."""

from dataclasses import replace

import torch

from rlzoo.types import Rollouts


def at_version(rollouts: Rollouts, version: int) -> Rollouts:
    """Returns the rollouts with token ages (staleness) as of optimizer step `version`.

    `version` becomes their `policy_version`.

    Tokens that the policy did not generate, such as tool outputs, have the age 0.
    """
    added = version - rollouts.policy_version
    masks = rollouts.masks
    ages = rollouts.token_ages or [torch.zeros(len(mask), dtype=torch.int32) for mask in masks]
    ages = [(age + added) * mask for age, mask in zip(ages, masks, strict=True)]
    return replace(rollouts, policy_version=version, token_ages=ages)


def age_columns(rollouts: Rollouts, prefix: str) -> dict[str, float]:
    """Returns the token staleness metrics for metrics.csv, if token ages are known."""
    if not rollouts.token_ages or not rollouts.lengths.any():
        return {}
    ages = torch.cat(rollouts.token_ages)[torch.cat(rollouts.masks)]
    return {
        f"{prefix}/old_tokens": int(ages.count_nonzero()) / len(ages),
        f"{prefix}/mean_age": int(ages.sum()) / len(ages),
        f"{prefix}/max_age": int(ages.max()),
    }
