"""Gradients of a rollout step under several budgets, drawn again and again from a pool."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from rlzoo.samplers import GVM, Neyman, Observation, TwoRounds, Uniform
from rlzoo_bench._gradient_pool import Pool

PILOTS, RESPONSES = 4, 8  # a prompt

Budgets = Callable[[list[str], Observation, int], list[int]]  # from pilots and a total


class Plan(NamedTuple):
    """How a rollout step's responses are shared out."""

    budgets: Budgets
    pilots: int = 0  # of each prompt
    paid: bool = True  # whether they are taken off the total
    trained: bool = False  # whether they are trained on


def uniform(ids: list[str], observation: Observation, total: int) -> list[int]:
    return Uniform().allocate(ids, total)


def neyman(ids: list[str], observation: Observation, total: int) -> list[int]:
    allocator = Neyman(n_max=None)
    allocator.observe(observation)
    return allocator.allocate(ids, total)


def two_rounds(ids: list[str], observation: Observation, total: int) -> list[int]:
    allocator = TwoRounds(first=PILOTS)
    allocator.observe(observation)
    return allocator.allocate(ids, total, 1)


def gvm(ids: list[str], observation: Observation, total: int) -> list[int]:
    """As published: no bounds."""
    allocator = GVM(n_max=None)
    allocator.observe(observation)
    return allocator.allocate(ids, total)


PLANS = {  # with the norms that pilots show
    "uniform": (Plan(uniform), "head"),
    "neyman": (Plan(neyman, PILOTS), "head"),
    "neyman_unpaid": (Plan(neyman, PILOTS, paid=False), "head"),
    "two_rounds": (Plan(two_rounds, PILOTS, trained=True), "head"),
    "gvm": (Plan(gvm, PILOTS), "head"),
    "gvm_unpaid": (Plan(gvm, PILOTS, paid=False), "head"),
    "gvm_reused": (Plan(gvm, PILOTS, trained=True), "head"),
    "gvm_full": (Plan(gvm, PILOTS), "full"),
    "gvm_constant": (Plan(gvm, PILOTS), "constant"),
}


def log_rate(sketches: Tensor, correct: Tensor) -> Tensor:
    """Of d ln p: the mean over right responses, 0 if there is none (GVM's objective)."""
    return sketches[correct].sum(0) / max(1, int(correct.sum()))


def rate(sketches: Tensor, correct: Tensor) -> Tensor:
    """Of d p: each response less the mean of the others (RLOO), 0 for fewer than two."""
    n = len(correct)
    centred = correct.float() - correct.float().mean() if n else correct.float()
    return centred @ sketches / max(1, n - 1)


OBJECTIVES = {"ln_p": log_rate, "p": rate}


class Steps(NamedTuple):
    """R rollout steps of one plan."""

    gradients: dict[str, Tensor]  # by objective, [R, P, WIDTH] each prompt's part
    tokens: float  # that a step took on average, pilots included if they are paid


def redrawn(pool: Pool, plan: Plan, norm_of: str, repeats: int, seed: int) -> Steps:
    """Rollout steps whose responses, pilots too, are drawn from the pool with replacement."""
    prompts, size = pool.correct.shape
    ids, draws = [str(i) for i in range(prompts)], np.random.default_rng(seed)
    norms = pool.norms.get(norm_of, torch.ones(prompts, size))
    parts = {name: torch.zeros(repeats, prompts, pool.sketches.shape[-1]) for name in OBJECTIVES}
    tokens = 0
    for step in range(repeats):
        pilots = draws.integers(size, size=(prompts, plan.pilots))
        correct = np.take_along_axis(pool.correct.numpy(), pilots, 1)
        accepted = np.take_along_axis(norms.numpy(), pilots, 1) * correct
        means = accepted.sum(1) / np.maximum(correct.sum(1), 1)
        observation = Observation(ids, correct.tolist(), means.tolist(), pilots=True)
        spent = pilots.size if plan.paid or plan.trained else 0
        budgets = plan.budgets(ids, observation, RESPONSES * prompts - spent)
        for i, budget in enumerate(budgets):
            chosen = draws.integers(size, size=budget)
            paid = np.concatenate([chosen, pilots[i]]) if plan.paid or plan.trained else chosen
            tokens += int(pool.lengths[i, paid].sum())
            used = torch.from_numpy(paid if plan.trained else chosen)
            for name, estimate in OBJECTIVES.items():
                parts[name][step, i] = estimate(pool.sketches[i, used], pool.correct[i, used])
    return Steps(parts, tokens / repeats)


class Noise(NamedTuple):
    """Of the summed gradient of a rollout step."""

    relative: float  # trace of its covariance over the squared norm of its mean, per token
    bias: float  # squared, over the squared norm of the true gradient
    cosine: float  # of mean and true gradient


def noise(steps: Steps, objective: str, truth: Tensor, counts: Tensor) -> Noise:
    """Of prompts that count several times, or not at all, as a bootstrap has them.

    Args:
        truth: [P, WIDTH] each prompt's true gradient.
        counts: [P].
    """
    sums = torch.einsum("rpw,p->rw", steps.gradients[objective], counts)
    true, mean = counts @ truth, sums.mean(0)
    variance = float(sums.var(0).sum())
    signal = float(mean.square().sum()) - variance / len(sums)
    bias = float((mean - true).square().sum()) - variance / len(sums)
    cosine = float(torch.cosine_similarity(mean, true, dim=0))
    return Noise(variance * steps.tokens / signal, bias / float(true.square().sum()), cosine)


def truth_of(pool: Pool) -> dict[str, Tensor]:
    """By objective, [P, WIDTH]: what all responses of the pool say."""
    return {
        name: torch.stack([f(s, r) for s, r in zip(pool.sketches, pool.correct, strict=True)])
        for name, f in OBJECTIVES.items()
    }
