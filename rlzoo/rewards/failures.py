"""The score of a response on which a part of the reward has failed. A failure never gains."""

from collections.abc import Mapping

from torch import Tensor


def failure_column(part: str) -> str:
    """The column beside a part's scores that is 1 for the responses on which it failed."""
    return f"{part}/failed"


def counted_scores(columns: Mapping[str, Tensor], part: str, weight: float) -> Tensor:
    """[N] the scores of a part, with its worst one for each failure, and 0 if that is worse.

    NaN remains where the part does not apply.
    """
    scores = columns[part]
    failed = columns.get(failure_column(part))
    if failed is None or not len(scores):
        return scores
    return scores.masked_fill((failed == 1) & scores.isnan(), worst_score(scores, weight))


def worst_score(scores: Tensor, weight: float) -> Tensor:
    """[] the one of some scores [N] that gives the lowest reward, where NaN counts as 0."""
    numbers = scores.nan_to_num(0.0)
    return numbers.min() if weight > 0 else numbers.max()
