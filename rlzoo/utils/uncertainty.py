"""Handles samples whose values are all equal: a standard error of 0 is no certainty."""

import math
from collections.abc import Iterable

Z_95 = 1.96  # half the width of a 95% interval, in standard errors
# Values that differ by less than this count as equal.
MIN_SPREAD = 1e-9
# A smaller standard error counts as 0. It is the square root of a variance's rounding error.
MIN_ERROR = 1e-7
# If this many values all move in one direction, a sign test gives p = 2 ** (1 - count) < 0.05.
MIN_SIGNS = 6


def has_spread(values: Iterable[float]) -> bool:
    """Returns whether values differ by more than rounding, which an interval or t-test needs."""
    numbers = [*values]
    return bool(numbers and max(numbers) - min(numbers) >= MIN_SPREAD)


def difference_noise(first_error: float, last_error: float, count: int) -> float:
    """Returns the 95% margin of the difference of two means, given their standard errors.

    An error of 0, as of a score of 0 or 100%, is replaced by the other one. If both are 0, all
    values have moved alike, and a sign test decides.

    Args:
        count: a lower bound for the number of values in each mean.
    """
    errors = [error for error in (first_error, last_error) if not error < MIN_ERROR]
    if errors:
        return Z_95 * math.hypot(errors[0], errors[-1])
    return MIN_SPREAD if count >= MIN_SIGNS else math.inf
