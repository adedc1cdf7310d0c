"""Computes means over questions or seeds, and paired differences, with 95% intervals.

In shapes, Q is the number of questions and k the number of responses to each. These responses
differ only in their random seed.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

# scipy.special is faster to import than scipy.stats.
from scipy.special import ndtr, ndtri, stdtr, stdtrit

from rlzoo.utils.uncertainty import has_spread

# PyTorch takes seconds to import, and `rlzoo evaluate compare=` runs without it.
if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray
    from torch import Tensor

CONFIDENCE = 0.95
QUANTILE = (1 + CONFIDENCE) / 2
# Scores that differ by less than this count as equal.
TOLERANCE = 1e-12


class Estimate(NamedTuple):
    """A mean over questions, with its 95% interval and standard error.

    The averaged values are either scores in [0, 1] or rewards.
    """

    value: float
    low: float  # `low` and `high` bound the 95% interval.
    high: float
    stderr: float  # the standard error of the mean; NaN for a single question


class Difference(NamedTuple):
    """The mean difference between paired scores or rewards, with its interval and p-value."""

    value: float
    low: float  # `low` and `high` bound the 95% interval.
    high: float
    p_value: float  # under the null hypothesis that there is no difference


def question_scores(correct: Tensor) -> dict[str, Tensor]:
    """Computes avg@k and pass@j for each question.

    The result maps each metric's name to [Q] float64 values in [0, 1].

    Args:
        correct: [Q, k] 1 for a correct response, 0 for a wrong one, and NaN for an ungraded one. A
            question with only ungraded responses gets the score NaN.

    Returns:
        `avg_at_k`, the share of correct responses, and `pass_at_j` for j = 2, 4, 8 ... and k. The
        latter is the probability that j of the responses include a correct one (see `pass_at_k`).
    """
    from rlzoo.learning.accuracy import pass_at_k

    k = correct.shape[1]
    num_correct = correct.double().nansum(1)
    count = (~correct.isnan()).double().sum(1)
    ks = sorted({k, *(2**i for i in range(1, k.bit_length()))} - {1})
    passes = {f"pass_at_{j}": pass_at_k(count, num_correct, j) for j in ks}
    return {f"avg_at_{k}": num_correct / count, **passes}


def std_over_runs(correct: Tensor) -> float:
    """Returns the score's spread over k evaluations, each with one response per question.

    The result is a standard deviation, which SOBER (arXiv:2504.07086) reports as "over seeds". It
    is NaN for k = 1.

    Args:
        correct: [Q, k] as for `question_scores`. Each column counts as one evaluation.
    """
    return float(correct.double().nanmean(0).std()) if correct.shape[1] > 1 else math.nan


def mean_of_suites(estimates: Sequence[Estimate]) -> Estimate:
    """Averages the scores of several benchmarks equally, assuming independent errors.

    The distances from the suites' values to their bounds are combined like standard errors, on each
    side separately. So the interval does not collapse if no question is solved. Near 0 and 1, the
    short side of a suite's interval understates the error of a mean of many suites. Each side is
    therefore widened to that of the normal interval, but not beyond the mean of the suites' bounds.
    """
    count = len(estimates)
    value = sum(suite.value for suite in estimates) / count
    stderr = math.sqrt(sum(suite.stderr**2 for suite in estimates)) / count
    half = float(ndtri(QUANTILE)) * stderr

    def combine(distances: Sequence[float]) -> float:
        return min(max(math.hypot(*distances) / count, half), sum(distances) / count)

    below = combine([suite.value - suite.low for suite in estimates])
    above = combine([suite.high - suite.value for suite in estimates])
    return Estimate(value, value - below, value + above, stderr)


def estimate(scores: ArrayLike, num_responses: int = 1) -> Estimate:
    """Estimates the mean score, treating the questions as a sample of all possible ones.

    The interval is Wilson's interval for a proportion, with Student's quantile. Unlike Student's
    interval and the bootstrap, it stays within [0, 1], and does not collapse if all questions are
    solved or none is: 0 of 30 correct does not prove 0%.

    Responses to the same question are not independent. So their number is replaced by the number of
    independent responses that would have the same standard error over questions. The closer the
    scores are to 0 or 1, the less further responses to the same questions reveal about other
    questions.

    Args:
        scores: [Q] float64 in [0, 1], such as the share of correct responses. NaN leaves the
            question out.
        num_responses: the number of responses from which each score was computed.
    """
    values = without_nans(scores)
    count = len(values)
    if not count:
        return Estimate(math.nan, math.nan, math.nan, math.nan)
    mean = float(values.mean())
    if count == 1:
        return Estimate(mean, 0.0, 1.0, math.nan)
    # The mean of pass@k can round to 1 although a score is just below it.
    stderr = standard_error(values) if mean < 1 else 0.0
    # Measures how much the responses to the same question disagree: 0 if every question's score is
    # 0 or 1, and 1 if every score is 0.5.
    uncertain = 4 * float((values * (1 - values)).mean())
    most = count * (1 + (num_responses - 1) * uncertain)
    independent = min(most, mean * (1 - mean) / stderr**2) if stderr else most
    quantile = float(stdtrit(count - 1, QUANTILE))
    return Estimate(mean, *wilson_interval(mean, independent, quantile), stderr)


def wilson_interval(mean: float, count: float, quantile: float) -> tuple[float, float]:
    """Returns Wilson's interval for the proportion `mean` of `count` independent trials."""
    share = quantile**2 / count
    middle = (mean + share / 2) / (1 + share)
    half = math.sqrt(share * (mean * (1 - mean) + share / 4)) / (1 + share)
    # Rounding must not move a bound past a mean of 0 or 1.
    return max(0.0, min(mean, middle - half)), min(1.0, max(mean, middle + half))


def undetected_share(count: int) -> float:
    """Returns the upper bound for the share of exceptions, if `count` samples have none."""
    return 1 - math.pow((1 - CONFIDENCE) / 2, 1 / count)


def estimate_reward(rewards: ArrayLike) -> Estimate:
    """Estimates the mean reward over questions.

    The confidence interval uses Student's t, since the range of the rewards is unknown. If all are
    equal, it allows for unseen questions whose reward differs by 1, or by its size if that is more.

    Args:
        rewards: [Q] float64, the mean reward of the responses to each question. A question without
            any scored response has NaN, and is left out.
    """
    scores = without_nans(rewards)
    if not len(scores):
        return Estimate(math.nan, math.nan, math.nan, math.nan)
    mean, margin = mean_and_margin(scores)
    if margin < TOLERANCE:
        margin = undetected_share(len(scores)) * max(1.0, abs(mean))
    return Estimate(mean, mean - margin, mean + margin, standard_error(scores))


def without_nans(values: ArrayLike) -> NDArray[np.float64]:
    numbers = np.asarray(values, float)
    return np.compress(~np.isnan(numbers), numbers)


def standard_error(values: ArrayLike) -> float:
    """Returns the standard error of the mean, or NaN for a single value."""
    numbers = np.asarray(values, float)
    count = len(numbers)
    return float(np.std(numbers, ddof=1)) / math.sqrt(count) if count > 1 else math.nan


def difference(first: ArrayLike, second: ArrayLike) -> Difference:
    """Estimates the mean of `first` minus `second`, and tests it with a paired t-test.

    The difficulty of a question cancels out in a pair, so the test detects much smaller differences
    than two separate intervals.

    Args:
        first, second: [Q] float64, scores in [0, 1] or rewards of the same questions, or of the
            same seeds, in the same order; Q > 1. NaN marks a missing score, and its pair is left
            out.
    """
    differences = without_nans(np.asarray(first, float) - np.asarray(second, float))
    count = len(differences)
    if not count:
        return Difference(math.nan, math.nan, math.nan, math.nan)
    value = float(differences.mean())
    stderr = standard_error(differences)
    # All differences are equal, so the t-test, which needs a variance, does not apply.
    if np.ptp(differences) < TOLERANCE:
        undetected = undetected_share(count)
        # This is a sign test: the probability that all differences have the same sign by chance.
        p_value = 1.0 if abs(value) < TOLERANCE else 2.0 ** (1 - count)
        values = without_nans(np.concatenate([np.asarray(first), np.asarray(second)]))
        if values.min() < 0 or values.max() > 1:
            # Rewards have no known bounds, so their observed range sets the scale.
            half = undetected * max(1.0, float(np.ptp(values)))
            return Difference(value, value - half, value + half, p_value)
        # An undetected exception may have any difference from -1 to 1.
        low = value - undetected * (1 + value)
        high = value + undetected * (1 - value)
        return Difference(value, low, high, p_value)
    half = float(stdtrit(count - 1, QUANTILE)) * stderr
    p_value = 2 * float(stdtr(count - 1, -abs(value / stderr)))
    return Difference(value, value - half, value + half, p_value)


def mean_difference(differences: Sequence[Difference]) -> Difference:
    """Averages the score differences of several benchmarks with equal weights.

    The benchmarks' errors are assumed to be independent. The half-widths of the suites' intervals
    are combined like standard errors. The p-value uses the normal distribution.
    """
    count = len(differences)
    value = float(np.mean([each.value for each in differences]))
    halves = [max(each.value - each.low, each.high - each.value) for each in differences]
    half = math.hypot(*halves) / count
    p_value = 2 * float(ndtr(-abs(value) / half * ndtri(QUANTILE)))
    return Difference(value, value - half, value + half, p_value)


def holm(p_values: Sequence[float]) -> list[float]:
    """Corrects p-values for multiple comparisons (Holm, 1979).

    The chance that any true null hypothesis gets a corrected p-value below 0.05 is at most 5%,
    however the tests depend on each other.
    """
    order = np.argsort(p_values)
    scaled = np.asarray(p_values, float)[order] * np.arange(len(order), 0, -1)
    corrected = np.minimum(1.0, np.maximum.accumulate(scaled))
    return [float(p) for p in corrected[np.argsort(order)]]


def student_quantile(count: int) -> float:
    """Returns Student's t quantile for the 95% interval of a mean of `count` values.

    This is the interval's half-width in standard errors. It is 0 for fewer than two values.
    """
    return float(stdtrit(count - 1, QUANTILE)) if count > 1 else 0.0


def mean_and_margin(values: ArrayLike) -> tuple[float, float]:
    """Returns the mean and the half-width of its 95% interval (Student's t).

    The half-width is NaN for a single value.
    """
    numbers = np.asarray(values, float)
    quantile = float(stdtrit(len(numbers) - 1, QUANTILE))
    return float(numbers.mean()), quantile * standard_error(numbers)


def seed_interval(values: ArrayLike) -> tuple[float, float]:
    """Returns the 95% interval of the mean over three or more seeds (Student's t).

    For two seeds, it returns the smaller and the larger value instead, since their interval would
    be 13 times as wide as their distance and say nothing. For a single seed, or for more than two
    equal ones, it returns NaN.
    """
    numbers = np.asarray(values, float)
    if len(numbers) == 2:
        return float(numbers.min()), float(numbers.max())
    if not has_spread(numbers):
        return math.nan, math.nan
    mean, margin = mean_and_margin(numbers)
    return mean - margin, mean + margin


def interval_name(seeds: Iterable[int]) -> str:
    """Returns the legend text for a plot's error bands, given each curve's number of seeds.

    The bands are those of `seed_interval`. The text is empty if every number is 1.
    """
    counts = {*seeds}
    names = ["95% interval over seeds"] if max(counts, default=0) > 2 else []
    return ", ".join([*names, *(["range of two seeds"] if 2 in counts else [])])


def format_mean(values: Sequence[float], decimals: int = 1) -> str:
    """Formats the mean over seeds with its `seed_interval`, as in "61.2 ± 5.9".

    Two seeds give their range, as in "49.2 (44.5–53.9)", and no values give "-".
    """
    if not values:
        return "-"
    mean = float(np.mean(values))
    low, high = seed_interval(values)
    text = f"{mean:.{decimals}f}"
    if len(values) == 2:
        return f"{text} ({low:.{decimals}f}–{high:.{decimals}f})"
    return text if math.isnan(low) else f"{text} ± {high - mean:.{decimals}f}"


def majority(num_correct: int, wrong: Sequence[int]) -> float:
    """Scores a majority vote: 1 if the most frequent answer is correct, else 0.

    A tie gets the expected score of a random choice among the tied answers.

    Args:
        num_correct: the number of responses with the correct answer.
        wrong: number of responses for each wrong answer; responses without an answer do not vote.
    """
    if num_correct == 0 or num_correct < max(wrong, default=0):
        return 0.0
    return 1 / (1 + sum(votes == num_correct for votes in wrong))
