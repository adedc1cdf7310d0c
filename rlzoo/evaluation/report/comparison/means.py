"""Computes scores and paired differences with intervals, over seeds or over questions."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

import numpy as np

from rlzoo.evaluation import statistics
from rlzoo.evaluation.report.comparison.metrics import Metric
from rlzoo.evaluation.report.comparison.results import Result
from rlzoo.utils.uncertainty import has_spread


class Mean(NamedTuple):
    """A mean score or a mean difference, in the unit of its metric.

    A field that cannot be computed is NaN.
    """

    value: float
    # the sample size: the number of seeds, of seed pairs, or of questions
    size: int
    low: float = math.nan  # `low` and `high` bound the 95% interval.
    high: float = math.nan
    smallest: float = math.nan  # `smallest` and `largest` are the extreme scores among the seeds.
    largest: float = math.nan
    stderr: float = math.nan  # the standard error, set only for a mean score over questions
    p: float = math.nan  # the p-value, set only for a difference
    # the p-value after Holm's correction for multiple testing, over all tests in the comparison
    # table
    p_holm: float = math.nan


def pair_seeds[Value](
    variant: Mapping[int | None, Value], reference: Mapping[int | None, Value]
) -> list[tuple[Value, Value]]:
    """Pairs the values of a variant with those of the reference variant, by seed.

    A model without a seed, such as the untrained one, is paired with every seed.
    """
    if [None] in ([*variant], [*reference]):
        return [(first, second) for first in variant.values() for second in reference.values()]
    return [(value, reference[seed]) for seed, value in variant.items() if seed in reference]


def mean_over_seeds(values: Sequence[float]) -> Mean:
    """Averages scores over seeds, with a 95% interval if there are three or more seeds.

    There is no interval if all scores are equal.
    """
    low, high = statistics.seed_interval(values) if len(values) > 2 else (math.nan, math.nan)
    return Mean(fmean(values), len(values), low, high, min(values), max(values))


def difference_over_seeds(pairs: Sequence[tuple[float, float]]) -> Mean:
    """Returns the mean score difference of paired runs, with a paired t-test.

    The difference is `first - second`. There is no test if all differences are equal.
    """
    first, second = np.transpose(pairs)
    if not has_spread(first - second):
        return Mean(fmean(first - second), len(pairs))
    value, low, high, p = statistics.difference(first, second)
    return Mean(value, len(pairs), low, high, p=p)


def question_scores(metric: Metric, result: Result) -> list[list[float]]:
    """Returns the per-question scores, with one list for each benchmark in `metric.suites`."""
    return [[*result.benchmarks[x].by_question[metric.kind].values()] for x in metric.suites]


def mean_over_questions(metric: Metric, result: Result) -> Mean:
    scores = question_scores(metric, result)
    if metric.kind == "reward":
        estimates = [*map(statistics.estimate_reward, scores)]
    else:
        ks = [result.benchmarks[suite].k for suite in metric.suites]
        estimates = [*map(statistics.estimate, scores, ks, strict=True)]
    estimate = estimates[0] if len(estimates) == 1 else statistics.mean_of_suites(estimates)
    value, low, high, stderr = (metric.scale * x for x in estimate)
    return Mean(value, sum(map(len, scores)), low, high, stderr=stderr)


def difference_over_questions(metric: Metric, result: Result, reference: Result) -> Mean:
    scores = question_scores(metric, result)
    tests = [*map(statistics.difference, scores, question_scores(metric, reference), strict=True)]
    test = tests[0] if len(tests) == 1 else statistics.mean_difference(tests)
    value, low, high = (metric.scale * x for x in (test.value, test.low, test.high))
    return Mean(value, sum(map(len, scores)), low, high, p=test.p_value)
