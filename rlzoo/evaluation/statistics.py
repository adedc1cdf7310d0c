"""Means with 95% confidence intervals, over questions and over seeds, and paired differences.

Q questions have k responses each, which differ in their random seed only.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from scipy.special import ndtr, ndtri, stdtr, stdtrit  # faster to import than scipy.stats

if TYPE_CHECKING:  # `rlzoo evaluate compare=` runs without PyTorch, whose import takes seconds
    from numpy.typing import ArrayLike, NDArray
    from torch import Tensor

CONFIDENCE = 0.95
QUANTILE = (1 + CONFIDENCE) / 2


class Estimate(NamedTuple):
    """A mean over questions: of scores in [0, 1], or of rewards."""

    value: float
    low: float  # of the 95% interval
    high: float
    stderr: float  # over questions; NaN for a single one


class Difference(NamedTuple):
    """A mean paired difference of scores, in [-1, 1]."""

    value: float
    low: float  # of the 95% interval
    high: float
    p_value: float  # of the hypothesis that there is no difference


def question_scores(correct: Tensor) -> dict[str, Tensor]:
    """The score of each question, [Q] float64 in [0, 1], by metric.

    Args:
        correct: [Q, k] 1 or 0, and NaN for an ungraded response. A question with no other has
            the score NaN.

    Returns:
        `avg_at_k`: the share of correct responses; `pass_at_j`, for j = 2, 4, 8 ... and k: the
        probability that j of them include a correct one (`pass_at_k`).
    """
    from rlzoo.learning.accuracy import pass_at_k

    k = correct.shape[1]
    num_correct = correct.double().nansum(1)
    count = (~correct.isnan()).double().sum(1)
    ks = sorted({k, *(2**i for i in range(1, k.bit_length()))} - {1})
    passes = {f"pass_at_{j}": pass_at_k(count, num_correct, j) for j in ks}
    return {f"avg_at_{k}": num_correct / count, **passes}


def std_over_runs(correct: Tensor) -> float:
    """Standard deviation of the score with one response per question, from run to run.

    SOBER (arXiv:2504.07086) reports it "over seeds". NaN for k = 1.

    Args:
        correct: [Q, k], see `question_scores`; column i is run i.
    """
    return float(correct.double().nanmean(0).std()) if correct.shape[1] > 1 else math.nan


def mean_of_suites(estimates: Sequence[Estimate]) -> Estimate:
    """The unweighted mean of the scores of several suites, whose errors are independent.

    The interval is normal, because it is based on many questions.
    """
    count = len(estimates)
    value = sum(suite.value for suite in estimates) / count
    stderr = math.sqrt(sum(suite.stderr**2 for suite in estimates)) / count
    half = float(ndtri(QUANTILE)) * stderr
    return Estimate(value, max(0.0, value - half), min(1.0, value + half), stderr)


def estimate(scores: ArrayLike, num_responses: int = 1) -> Estimate:
    """The mean over questions, which are a sample of all questions that could be asked.

    The interval is Wilson's for a share, with Student's quantile. Responses to the same question
    are not independent, so their number is replaced by the number of independent responses that
    would have the same standard error over questions. Unlike Student's interval and the bootstrap,
    it stays within [0, 1] and has a width where all questions are solved, or none: 0 of 30 correct
    does not prove 0%. The closer the scores are to 0 or 1, the less do further responses to the
    same questions tell about other questions.

    Args:
        scores: [Q] float64 in [0, 1], such as the share of correct responses. NaN leaves the
            question out.
        num_responses: responses behind each score.
    """
    values = without_nans(scores)
    count = len(values)
    if not count:
        return Estimate(math.nan, math.nan, math.nan, math.nan)
    mean = float(values.mean())
    if count == 1:
        return Estimate(mean, 0.0, 1.0, math.nan)
    stderr = standard_error(values)
    uncertain = 4 * float((values * (1 - values)).mean())  # from 0, if all are 0 or 1, to 1
    most = count * (1 + (num_responses - 1) * uncertain)
    independent = min(most, mean * (1 - mean) / stderr**2) if stderr else most
    quantile = float(stdtrit(count - 1, QUANTILE))
    share = quantile**2 / independent
    middle = (mean + share / 2) / (1 + share)
    half = math.sqrt(share * (mean * (1 - mean) + share / 4)) / (1 + share)
    return Estimate(mean, max(0.0, middle - half), min(1.0, middle + half), stderr)


def estimate_reward(rewards: ArrayLike) -> Estimate:
    """The mean reward over questions, whose range is unknown, with Student's interval.

    Args:
        rewards: [Q] float64, mean reward of the responses to each question; NaN if none has a
            score, which leaves the question out.
    """
    scores = without_nans(rewards)
    if not len(scores):
        return Estimate(math.nan, math.nan, math.nan, math.nan)
    mean, margin = mean_and_margin(scores)
    return Estimate(mean, mean - margin, mean + margin, standard_error(scores))


def without_nans(values: ArrayLike) -> NDArray[np.float64]:
    numbers = np.asarray(values, float)
    return np.compress(~np.isnan(numbers), numbers)


def standard_error(values: ArrayLike) -> float:
    """Of the mean; NaN for a single value."""
    numbers = np.asarray(values, float)
    count = len(numbers)
    return float(np.std(numbers, ddof=1)) / math.sqrt(count) if count > 1 else math.nan


def difference(first: ArrayLike, second: ArrayLike) -> Difference:
    """`first` minus `second` by a paired t-test.

    The difficulty of a question cancels out in a pair, so the test detects much smaller differences
    than two separate intervals.

    Args:
        first, second: [Q] float64 in [0, 1], scores of the same questions, or of the same seeds, in
            the same order; Q > 1. A pair with a NaN, which is no score, is left out.
    """
    differences = without_nans(np.asarray(first, float) - np.asarray(second, float))
    count = len(differences)
    if not count:
        return Difference(math.nan, math.nan, math.nan, math.nan)
    value = float(differences.mean())
    stderr = standard_error(differences)
    if np.ptp(differences) < 1e-12:  # the t-test needs a variance
        undetected = 1 - ((1 - CONFIDENCE) / 2) ** (1 / count)
        p_value = 1.0 if value == 0 else 2.0 ** (1 - count)  # that all signs are equal
        low = max(-1.0, value - undetected)
        high = min(1.0, value + undetected)
        return Difference(value, low, high, p_value)
    half = float(stdtrit(count - 1, QUANTILE)) * stderr
    p_value = 2 * float(stdtr(count - 1, -abs(value / stderr)))
    return Difference(value, value - half, value + half, p_value)


def mean_difference(differences: Sequence[Difference]) -> Difference:
    """The difference of the unweighted means of several suites, whose errors are independent.

    The intervals of the suites are added as standard errors are; the p-value is normal.
    """
    count = len(differences)
    value = float(np.mean([each.value for each in differences]))
    halves = [max(each.value - each.low, each.high - each.value) for each in differences]
    half = math.hypot(*halves) / count
    p_value = 2 * float(ndtr(-abs(value) / half * ndtri(QUANTILE)))
    return Difference(value, value - half, value + half, p_value)


def holm(p_values: Sequence[float]) -> list[float]:
    """p-values corrected for their number (Holm, 1979): the chance that any true hypothesis gets
    one below 0.05 is at most 5%, however the tests depend on each other."""
    order = np.argsort(p_values)
    scaled = np.asarray(p_values, float)[order] * np.arange(len(order), 0, -1)
    corrected = np.minimum(1.0, np.maximum.accumulate(scaled))
    return [float(p) for p in corrected[np.argsort(order)]]


def student_quantile(count: int) -> float:
    """Half the width of the 95% interval of a mean of `count` values, in standard errors; 0 below
    two values."""
    return float(stdtrit(count - 1, QUANTILE)) if count > 1 else 0.0


def mean_and_margin(values: ArrayLike) -> tuple[float, float]:
    """The mean over seeds, and half the width of its 95% interval (Student's t).

    The second number is NaN for a single value.
    """
    numbers = np.asarray(values, float)
    quantile = float(stdtrit(len(numbers) - 1, QUANTILE))
    return float(numbers.mean()), quantile * standard_error(numbers)


def seed_interval(values: ArrayLike) -> tuple[float, float]:
    """The 95% interval of the mean over seeds (Student's t), from three seeds on.

    That of two seeds would be 13 times as wide as their distance and say nothing, so they stand for
    themselves: the smaller and the larger value. NaN for a single seed.
    """
    numbers = np.asarray(values, float)
    if len(numbers) == 2:
        return float(numbers.min()), float(numbers.max())
    mean, margin = mean_and_margin(numbers)
    return mean - margin, mean + margin


def interval_name(seeds: Iterable[int]) -> str:
    """What `seed_interval` is, for these numbers of seeds; empty for single seeds."""
    counts = {*seeds}
    names = ["95% interval over seeds"] if max(counts, default=0) > 2 else []
    return ", ".join([*names, *(["range of two seeds"] if 2 in counts else [])])


def format_mean(values: Sequence[float], decimals: int = 1) -> str:
    """The mean over seeds with `seed_interval`: "61.2 ± 5.9", of two seeds "49.2 (44.5–53.9)"; "-"
    without values."""
    if not values:
        return "-"
    mean = float(np.mean(values))
    low, high = seed_interval(values)
    text = f"{mean:.{decimals}f}"
    if len(values) == 2:
        return f"{text} ({low:.{decimals}f}–{high:.{decimals}f})"
    return text if math.isnan(low) else f"{text} ± {high - mean:.{decimals}f}"


def format_ratio(ratios: Sequence[float]) -> str:
    """The geometric mean of ratios with `seed_interval`: "1.50 (1.20–1.88)"."""
    logs = np.log(ratios)
    low, high = np.exp(seed_interval(logs))
    text = f"{math.exp(logs.mean()):.2f}"
    return f"{text}, one seed" if math.isnan(low) else f"{text} ({low:.2f}–{high:.2f})"


def majority(num_correct: int, wrong: Sequence[int]) -> float:
    """Whether the most frequent answer is correct; the expected value if several answers tie.

    Args:
        num_correct: responses with the correct answer.
        wrong: number of responses for each wrong answer; responses without an answer do not vote.
    """
    if num_correct == 0 or num_correct < max(wrong, default=0):
        return 0.0
    return 1 / (1 + sum(votes == num_correct for votes in wrong))
