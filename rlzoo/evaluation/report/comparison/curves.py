"""Averages learning curves over seeds, and computes the cost at which they reach a score."""

import math
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import isotonic_regression

from rlzoo.evaluation.statistics import seed_interval, student_quantile
from rlzoo.utils.uncertainty import has_spread

# A tolerance for floating-point rounding. The mean of identical scores may differ from that score
# by this much.
ROUNDING = 1e-9


class Curve(NamedTuple):
    """A learning curve: the training cost and the score at each validation (V in total).

    It belongs to one run, or is a mean over seeds.
    """

    costs: NDArray[np.float64]  # [V]
    scores: NDArray[np.float64]  # [V]
    final: float

    def score_at(self, cost: float) -> float:
        return float(np.interp(cost, self.costs, self.scores))

    def cost_to_reach(self, target: float) -> float:
        """Returns the training cost at which the score reaches `target`, or NaN if never.

        The cost is interpolated between two validations. Isotonic regression first makes the curve
        monotonic, so that one lucky validation does not count.
        """
        rising = isotonic_regression(self.scores).x
        reached = np.flatnonzero(rising >= target - ROUNDING)
        if not len(reached):
            return math.nan
        i = int(reached[0])
        if i == 0 or rising[i] <= target + ROUNDING:
            return float(self.costs[i])
        return float(np.interp(target, rising[i - 1 : i + 1], self.costs[i - 1 : i + 1]))


def align(curves: Sequence[Curve]) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Brings curves to the same length, and returns their costs and scores.

    Each of the two arrays is [seeds, validations].

    A curve with more validations than the shortest one is interpolated at the same fractions of its
    total cost, so that the ends of all curves line up.
    """
    fewest = min((curve.costs for curve in curves), key=len)
    # A run that has only its first validation has a total cost of 0.
    fractions = fewest / (fewest[-1] or 1)
    costs = []
    scores = []
    for curve in curves:
        has_more = len(curve.costs) > len(fewest)
        costs.append(fractions * curve.costs[-1] if has_more else curve.costs)
        scores.append(np.interp(costs[-1], curve.costs, curve.scores) if has_more else curve.scores)
    return np.array(costs), np.array(scores)


def mean_curve(curves: Sequence[Curve]) -> Curve:
    """Averages the cost and the score of each validation over several curves."""
    costs, scores = align(curves)
    return Curve(costs.mean(0), scores.mean(0), fmean(curve.final for curve in curves))


def mean_band(curves: Sequence[Curve]) -> NDArray[np.float64]:
    """Returns the bounds of a learning curve's error band across seeds.

    The result is [2, validations]: the lower and the upper bound of `seed_interval`. That is the
    95% interval of the mean for three or more seeds, the two scores for two seeds, and NaN for one.
    Where equal scores give no interval, the band closes on the curve, so that it has no gap.
    """
    _, scores = align(curves)
    bounds = np.transpose([seed_interval(validation) for validation in scores.T])
    return np.where(np.isnan(bounds), scores[0], bounds) if len(curves) > 1 else bounds


def cost_ratio(pairs: Sequence[tuple[Curve, Curve]]) -> float:
    """Returns the reference variant's training cost divided by another variant's.

    Both costs are measured up to the point at which the reference's final score is reached.

    The ratio is the cost of the reference's mean curve divided by that of the variant's. It is NaN
    if either curve starts at that score or never reaches it.

    Mean curves are used because they include every run unchanged. Ratios of single runs would have
    to leave out the runs that miss the target, as half of the reference's runs do, or invent a cost
    for them.

    Args:
        pairs: the curves of the variant and of the reference, for each seed.
    """
    variant, reference = (mean_curve(curves) for curves in zip(*pairs, strict=True))
    cost = variant.cost_to_reach(reference.final)
    reference_cost = reference.cost_to_reach(reference.final)
    if cost > variant.costs[0] and reference_cost > reference.costs[0]:
        return reference_cost / cost
    return math.nan


def jackknife_logs(pairs: Sequence[tuple[Curve, Curve]]) -> NDArray[np.float64]:
    """Returns the logarithm of `cost_ratio` without each seed in turn, [seeds]."""
    ratios = [cost_ratio([*pairs[:i], *pairs[i + 1 :]]) for i in range(len(pairs))]
    return np.asarray(np.log(ratios), np.float64)


def ratio_interval(pairs: Sequence[tuple[Curve, Curve]]) -> tuple[float, float]:
    """Returns the 95% interval of `cost_ratio`, using a jackknife over seeds in log space.

    The bounds are NaN with fewer than three seeds, or if the `jackknife_logs` are equal or include
    a NaN.
    """
    count = len(pairs)
    if count < 3:
        return math.nan, math.nan
    logs = jackknife_logs(pairs)
    if not has_spread(logs):
        return math.nan, math.nan
    factor = math.exp(student_quantile(count) * math.sqrt((count - 1) * logs.var()))
    ratio = cost_ratio(pairs)
    return ratio / factor, ratio * factor
