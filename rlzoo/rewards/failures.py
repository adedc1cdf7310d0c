"""Assigns the worst score wherever a reward function failed, so failure is never rewarded."""

from collections.abc import Mapping

from torch import Tensor


def failure_column(part: str) -> str:
    """Returns the name of the score column that flags the failures of a reward function."""
    return f"{part}/failed"


def counted_scores(columns: Mapping[str, Tensor], part: str, weight: float) -> Tensor:
    """Returns a reward function's [N] scores, with the worst score wherever it failed.

    A failure gets 0 if that is worse than all of the part's scores.

    NaN remains where the part does not apply.
    """
    scores = columns[part]
    failed = columns.get(failure_column(part))
    if failed is None or not len(scores):
        return scores
    return scores.masked_fill((failed == 1) & scores.isnan(), worst_score(scores, weight))


def worst_score(scores: Tensor, weight: float) -> Tensor:
    """Returns the lowest of the [N] scores if `weight` is positive, else the highest.

    NaN counts as 0.
    """
    numbers = scores.nan_to_num(0.0)
    return numbers.min() if weight > 0 else numbers.max()
