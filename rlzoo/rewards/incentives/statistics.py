"""Computes correlations within groups, with a significance test for any number of groups."""

import math
from collections.abc import Sequence

import numpy as np

from rlzoo.rewards.incentives.sample import Values

# The relative rounding error of float32 scores.
ROUNDING = 1e-6
# `rise_p_value` compares the first third of the sampled groups with the last third. Its normal
# approximation needs at least this many groups per third.
MIN_THIRD = 8


class Grouping:
    """Splits N responses into G groups. The responses of a group are adjacent.

    Attributes:
        sizes, starts: [G] the number of responses of each group, and the index of its first
            response.
        ids: [N] the group of each response.
    """

    def __init__(self, sizes: Sequence[int]) -> None:
        self.sizes = np.array(sizes)
        self.starts = np.cumsum(self.sizes) - self.sizes
        self.ids = np.repeat(np.arange(len(sizes)), sizes)

    def sums(self, values: Values) -> Values:
        """Sums the values of each group, [N] -> [G]."""
        return np.add.reduceat(values, self.starts)

    def centred(self, values: Values) -> Values:
        """Subtracts from each response's value the mean of its group, [N] -> [N].

        A group whose values are equal up to rounding gets exactly 0.
        """
        differences = values - (self.sums(values) / self.sizes)[self.ids]
        varies = self.sums(np.abs(differences)) > ROUNDING * self.sums(np.abs(values))
        return np.where(varies[self.ids], differences, 0.0)

    def correlation(self, x: Values, y: Values) -> float:
        """Returns the within-group correlation of x and y, both [N]; 0 if either never varies."""
        x = self.centred(x)
        y = self.centred(y)
        norm = np.sqrt((x * x).sum() * (y * y).sum())
        return float((x * y).sum() / norm) if norm else 0.0

    def p_value(self, x: Values, y: Values) -> float:
        """Returns an upper bound on the p-value of a positive correlation of x and y [N].

        Chance means that every order of y within a group is equally likely. The correlation in a
        group of n responses then has mean 0 and variance 1 / (n - 1), and is at most 1. Hoeffding's
        inequality for bounded terms with a known variance bounds the tail of their mean. A normal
        approximation would find rare phrases significant far too often.
        """
        x = self.centred(x)
        y = self.centred(y)
        norms = np.sqrt(self.sums(x * x) * self.sums(y * y))
        varies = norms > 0
        if not varies.any():
            return 1.0
        mean = float((self.sums(x * y)[varies] / norms[varies]).mean())
        if mean <= 0:
            return 1.0
        variance = float((1 / (self.sizes[varies] - 1)).mean())
        expected = variance / (1 + variance)
        observed = min((variance + mean) / (1 + variance), 1 - 1e-12)
        return float(np.exp(-varies.sum() * bernoulli_kl(observed, expected)))

    def rise_p_value(self, values: Values) -> float:
        """Returns the p-value for an increase of the per-response `values` [N] during the run.

        It compares the last third of the groups with the first third.
        """
        means = self.sums(values) / self.sizes
        third = len(means) // 3
        if third < MIN_THIRD:
            return 1.0
        rise = means[-third:].mean() - means[:third].mean()
        error = means.std(ddof=1) * math.sqrt(2 / third)
        return 0.5 * math.erfc(rise / error / math.sqrt(2)) if error else 1.0


def bernoulli_kl(p: float, q: float) -> float:
    return float(p * np.log(p / q) + (1 - p) * np.log((1 - p) / (1 - q)))
