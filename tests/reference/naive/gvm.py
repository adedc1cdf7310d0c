"""GVM's estimates, budgets and weights: docs/formulas.md 9."""

import math
from collections.abc import Callable
from statistics import fmean
from typing import NamedTuple

import numpy as np

from tests.reference.naive.stored_run import Response, Settings, by_prompt, included


class Sample(NamedTuple):
    """A response that enters the estimates. Only a correct one has a norm."""

    step: int
    norm: float | None


class Counts(NamedTuple):
    """The discounted counts of one prompt, and its average norm before shrinking."""

    num_responses: float
    num_correct: float
    norm: float


class Estimates(NamedTuple):
    """The estimates of the prompts of an epoch, [P] each."""

    accept_rate: np.ndarray
    grad_norm: np.ndarray
    length: np.ndarray


class GVM:
    def __init__(self, sampler: Settings, gradient_norm: Callable[[Response], float]) -> None:
        self.sampler = sampler
        self.gradient_norm = gradient_norm
        self.forget()

    def forget(self) -> None:
        self.samples: dict[str, list[Sample]] = {}
        self.rates: dict[str, float] = {}
        self.norms: dict[str, float] = {}
        self.lengths: dict[str, float] = {}

    def observe(self, responses: list[Response], step: int) -> None:
        """Updates the estimates from pilots or, without pilots, from a rollout step (9.2)."""
        if self.sampler.pilots:
            self.forget()
        for response in included(responses):
            norm = self.gradient_norm(response) if response.is_correct else None
            self.samples.setdefault(response.prompt_id, []).append(Sample(step, norm))
        prompts = [prompt for prompt in by_prompt(responses) if prompt in self.samples]
        self.estimate_rates_and_norms({prompt: self.counts(prompt, step) for prompt in prompts})
        if included(responses):
            self.estimate_lengths(responses)

    def counts(self, prompt: str, step: int) -> Counts:
        power = 2 if self.sampler.average == "rms" else 1
        num_responses = num_correct = total = 0.0
        for sample in self.samples[prompt]:
            weight = self.sampler.discount ** (step - sample.step)
            num_responses += weight
            if sample.norm is not None:
                num_correct += weight
                total += weight * sample.norm**power
        norm = (total / num_correct) ** (1 / power) if num_correct else 0.0
        return Counts(num_responses, num_correct, norm)

    def estimate_rates_and_norms(self, counts: dict[str, Counts]) -> None:
        """Applies `shrink` and `unsolved` (9.4)."""
        self.rates |= dict.fromkeys(counts, 0.0)
        self.norms |= dict.fromkeys(counts, 0.0)
        all_correct = sum(x.num_correct for x in counts.values())
        if not all_correct:
            if self.sampler.unsolved == "posterior" and not self.sampler.pilots:
                for prompt, count in counts.items():
                    self.rates[prompt] = 0.5 / (count.num_responses + 1)
                    del self.norms[prompt]
            return
        mean_rate = all_correct / sum(x.num_responses for x in counts.values())
        mean_norm = sum(x.num_correct * x.norm for x in counts.values()) / all_correct
        for prompt, (n, num_correct, norm) in counts.items():
            if num_correct:
                self.rates[prompt] = self.shrink(num_correct / n, n, mean_rate)
                self.norms[prompt] = self.shrink(norm, num_correct, mean_norm)
            elif self.sampler.unsolved == "posterior":
                self.rates[prompt] = 0.5 / (n + 1)
                self.norms[prompt] = mean_norm

    def estimate_lengths(self, responses: list[Response]) -> None:
        mean = fmean(response.length for response in included(responses))
        for prompt, group in by_prompt(responses).items():
            own = [response.length for response in included(group)]
            self.lengths[prompt] = self.shrink(fmean(own), len(own), mean) if own else mean

    def shrink(self, value: float, count: float, mean: float) -> float:
        return (count * value + self.sampler.shrink * mean) / (count + self.sampler.shrink)

    def estimates(self, prompts: list[str]) -> Estimates:
        """Returns the estimates. A prompt that has none gets the means of the others (9.2)."""

        def column(values: dict[str, float], default: float) -> np.ndarray:
            mean = fmean(values.values()) if values else default
            return np.array([values.get(prompt, mean) for prompt in prompts])

        return Estimates(column(self.rates, 0.0), column(self.norms, 0.0), column(self.lengths, 1))

    def weigh(self, responses: list[Response]) -> None:
        """Sets the weight u of each response, selected or not (9.5)."""
        if self.sampler.weighting == "uniform":
            return
        selected = [response for response in responses if response.is_selected]
        is_unbiased = self.sampler.weighting == "unbiased" and all(x.is_correct for x in selected)
        for prompt, group in by_prompt(responses).items():
            count = max(1, sum(response.is_selected for response in group))
            if is_unbiased and self.rates.get(prompt):
                count = len(group) * self.rates[prompt]
            for response in group:
                response.u = 1 / count
        mean = fmean(response.u for response in selected) if selected else 1.0
        for response in responses:
            response.u = min(response.u / mean, self.sampler.max_weight)


def prompt_weights(estimates: Estimates, sampler: Settings, total: int) -> np.ndarray:
    """Returns the weights of Proposition 1, with the changes of 9.4."""
    w = np.zeros(len(estimates.length))
    for i, (p, norm, length) in enumerate(zip(*estimates, strict=True)):
        if 0 < p <= sampler.max_accept_rate:
            weight = norm / math.sqrt(p + sampler.alpha / p ** (sampler.beta - 1))
            cost = length if sampler.cost == "tokens" else 1
            w[i] = (weight / math.sqrt(cost)) ** sampler.power
    if w.any():
        w[estimates.accept_rate * total * w / w.sum() < sampler.min_accepted] = 0
    return w / w.max() if w.any() else np.ones(len(w))


def bounds(w: np.ndarray, sampler: Settings, total: int) -> tuple[np.ndarray, int]:
    """Returns the smallest budget of each prompt, and the largest of all (9.4)."""
    mean = total // len(w)
    low = sampler.n_min
    if low == "auto":
        low = sampler.pilots if sampler.pilots < mean else mean // 2
    high = sampler.n_max or total
    if high == "auto":
        high = 16 if mean < 16 else 2 * mean
    is_dropped = (w == 0) & (sampler.unsolved == "drop")
    return np.where(is_dropped, 0, low), high


def exact_budgets(w: np.ndarray, low: np.ndarray, high: int, total: int) -> np.ndarray:
    """Returns clip(c w, low, high), with the c that gives the total. It bisects on log c."""
    # With this tiny weight, the other prompts take what `high` leaves over.
    w = w + 1e-30
    below, above = -20.0, 100.0
    for _ in range(100):
        middle = (below + above) / 2
        budgets = np.clip(math.exp(middle) * w, low, high)
        if budgets.sum() < total:
            below = middle
        else:
            above = middle
    return budgets


def are_valid_budgets(
    budgets: np.ndarray, estimates: Estimates, sampler: Settings, total: int
) -> bool:
    """Returns whether these are the rounded budgets of 9.4, with ties broken in any way."""
    w = prompt_weights(estimates, sampler, total)
    low, high = bounds(w, sampler, total)
    exact = exact_budgets(w, low, high, total)
    floor = np.floor(exact + 1e-6)
    may_grow = (floor < high) & ((w > 0) | (exact > floor + 1e-6))
    has_grown = may_grow & (budgets > floor)
    if budgets.sum() != total or (budgets != floor + has_grown).any():
        return False
    priority = -estimates.accept_rate if sampler.rounding == "low_p_first" else exact - floor
    passed_over = priority[may_grow & ~has_grown].max(initial=-math.inf)
    return bool((priority[has_grown] >= passed_over - 1e-3).all())
