"""The rules for how many responses a sampler may allocate to a rollout step."""

import math
from collections.abc import Sequence
from numbers import Real

from rlzoo.errors import UserError
from rlzoo.samplers.base import Sampler


def check_step_ratio(sampler: Sampler) -> None:
    """Raises a UserError if `max_step_ratio` is invalid, or conflicts with another declaration."""
    ratio = sampler.max_step_ratio
    if ratio is None:
        return
    setting = f"{type(sampler).__name__}.max_step_ratio={ratio!r}"
    if not isinstance(ratio, Real) or not 1 <= ratio < math.inf:
        raise UserError(f"{setting} must be a finite number of at least 1, such as 2.0, or None.")
    if not sampler.per_step:
        raise UserError(
            f"{setting} needs a sampler that sets budgets in every rollout step. Set"
            " per_step = True in the class."
        )
    if sampler.replaces or sampler.max_oversampling > 1:
        other = "replaces" if sampler.replaces else "max_oversampling"
        raise UserError(
            f"{setting} can't be combined with `{other}`, which adds responses regardless of that"
            " limit. Remove one of the two."
        )


def largest_step(sampler: Sampler, responses_per_step: int) -> int:
    """Returns the most responses that `allocate` may assign in all rounds of a rollout step."""
    # Rounding keeps 1.15 * 100 from becoming 114.
    return math.floor(round((sampler.max_step_ratio or 1) * responses_per_step, 6))


def check_budgets(sampler: Sampler, budgets: Sequence[int], total: int) -> None:
    """Checks the budgets of a first round, for which `allocate` was given `total` responses."""
    if sampler.max_step_ratio is not None:
        check_varying_budgets(sampler, budgets, 0, total)
        return
    has_rounds = sampler.max_rounds > 1 and not sampler.replaces
    if min(budgets) < 0 or sum(budgets) > total or (sum(budgets) < total and not has_rounds):
        raise UserError(
            f"{type(sampler).__name__}.allocate must return budgets of at least 0 that sum to"
            f" {total}. The returned budgets sum to {sum(budgets)}, and the smallest is"
            f" {min(budgets)}. Use rlzoo.samplers.round_to_total for an exact sum. If steps should"
            " vary in size, set per_step = True and max_step_ratio in the class."
        )


def check_later_budgets(sampler: Sampler, budgets: Sequence[int], total: int) -> None:
    """Checks the budgets of a later round in a step of fixed size."""
    if min(budgets) < 0 or sum(budgets) > total:
        raise UserError(
            f"The sampler's `allocate` was given {total} responses for {len(budgets)} prompts, but"
            f" returned the budgets {budgets[:8]}, which sum to {sum(budgets)}. It must return one"
            f" budget >= 0 for each prompt, with a sum of at most {total}. If steps should vary in"
            f" size, set {type(sampler).__name__}.max_step_ratio."
        )


def check_varying_budgets(
    sampler: Sampler, budgets: Sequence[int], num_earlier: int, responses_per_step: int
) -> None:
    """Checks a round's budgets against `max_step_ratio`.

    Args:
        num_earlier: the number of responses in the step's earlier rounds.
    """
    name = type(sampler).__name__
    if min(budgets) < 0:
        raise UserError(f"{name}.allocate must return budgets of at least 0, got {min(budgets)}.")
    size = num_earlier + sum(budgets)
    limit = largest_step(sampler, responses_per_step)
    if size > limit:
        raise UserError(
            f"{name}.allocate gave a rollout step {size} responses, but"
            f" max_step_ratio={sampler.max_step_ratio} allows at most {limit} with"
            f" datamodule.responses_per_step={responses_per_step}. Limit the budgets, or raise"
            " max_step_ratio."
        )
