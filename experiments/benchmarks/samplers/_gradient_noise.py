"""Gradients of a rollout step under several budgets, drawn again and again from a pool."""

import copy
from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from hydra.utils import instantiate
from torch import Tensor

from rlzoo.config.composition import compose_config
from rlzoo.learning.advantages import leave_one_out_advantages
from rlzoo.learning.microbatching import token_weights
from rlzoo.samplers import GVM, Neyman, Observation, Sampler, TwoRounds, Uniform
from rlzoo.types import Prompt, Rollouts
from rlzoo_bench.samplers._gradient_pool import Pool

PILOTS, RESPONSES = 4, 8  # a prompt


class Plan(NamedTuple):
    """How a rollout step's responses are shared out."""

    sampler: Callable[[], Sampler]
    paid: bool = True  # whether pilots that do not train are taken off the total


def published_gvm(**changes: Any) -> Sampler:
    """GVM with the settings of `sampler=gvm_paper`, and some others."""
    sampler: Sampler = instantiate(published_settings(), **changes)
    return sampler


@cache
def published_settings() -> Any:
    return compose_config(["sampler=gvm_paper"], "train").sampler


neyman = partial(Neyman, n_max=None, pilots=PILOTS)
gvm = partial(published_gvm, pilots=PILOTS)
gvm_reused = partial(gvm, reuse=True, n_min=PILOTS)
PLANS = {  # with the norms that pilots show
    "uniform": (Plan(Uniform), "head"),
    "neyman": (Plan(neyman), "head"),
    "neyman_unpaid": (Plan(neyman, paid=False), "head"),
    "two_rounds": (Plan(partial(TwoRounds, first=PILOTS)), "head"),
    "gvm": (Plan(gvm), "head"),
    "gvm_unpaid": (Plan(gvm, paid=False), "head"),
    "gvm_reused": (Plan(gvm_reused), "head"),
    "gvm_full": (Plan(gvm), "full"),
    "gvm_constant": (Plan(gvm), "constant"),
    "gvm_per_prompt": (Plan(partial(gvm_reused, weighting="per_prompt_mean")), "head"),
    "gvm_default": (Plan(GVM), "head"),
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
    rng = np.random.default_rng(seed)
    norms = pool.norms.get(norm_of, torch.ones(prompts, size))
    parts = {name: torch.zeros(repeats, prompts, pool.sketches.shape[-1]) for name in OBJECTIVES}
    new_sampler = plan.sampler()
    tokens = 0
    for step in range(repeats):
        sampler = copy.deepcopy(new_sampler)
        groups, members, extra_tokens = sample_step(pool, sampler, plan.paid, norms, rng)
        tokens += int(pool.lengths[groups, members].sum()) + extra_tokens
        for name in OBJECTIVES:
            weights = loss_weights(pool, sampler, name, groups, members)
            gradients = weights[:, None] * pool.sketches[groups, members]
            parts[name][step].index_add_(0, groups, gradients)
    return Steps(parts, tokens / repeats)


def sample_step(
    pool: Pool, sampler: Sampler, paid: bool, norms: Tensor, rng: np.random.Generator
) -> tuple[Tensor, Tensor, int]:
    """The responses of a rollout step: [N] their prompts, [N] their indices in the pool; and the
    tokens of paid pilots that are not among them."""
    prompts, size = pool.correct.shape
    ids = [str(i) for i in range(prompts)]
    total = RESPONSES * prompts
    has_rounds = sampler.max_rounds > 1
    num_pilots = PILOTS if has_rounds else sampler.pilots
    sampled = torch.from_numpy(rng.integers(size, size=(prompts, num_pilots + total)))
    pilots = sampled[:, :num_pilots]
    correct = pool.correct.gather(1, pilots)
    lengths = pool.lengths.gather(1, pilots)
    means = (norms.gather(1, pilots) * correct).sum(1) / correct.sum(1).clamp(min=1)
    sampler.observe(
        Observation(ids, correct.tolist(), means.tolist(), lengths=lengths.tolist(), pilots=True)
    )
    extra_tokens = 0
    if has_rounds:
        budgets = [num_pilots + n for n in sampler.allocate(ids, total - pilots.numel(), 1)]
    elif sampler.reuse:  # no plan has a budget below its pilots
        budgets = sampler.allocate(ids, total)
    else:
        budgets = sampler.allocate(ids, total - paid * pilots.numel())
        sampled = sampled[:, num_pilots:]
        extra_tokens = paid * int(lengths.sum())
    in_budget = torch.arange(sampled.shape[1]) < torch.tensor(budgets)[:, None]
    return in_budget.nonzero()[:, 0], sampled[in_budget], extra_tokens


def loss_weights(
    pool: Pool, sampler: Sampler, objective: str, groups: Tensor, members: Tensor
) -> Tensor:
    """[N] factor of each response's gradient in an update of RAFT ("ln_p") or RLOO ("p"): its
    advantage, the sampler's weight, and the mean over tokens, scaled to a sum over prompts."""
    correct = pool.correct[groups, members]
    lengths = pool.lengths[groups, members]
    if objective == "ln_p":
        trains = correct
        advantages = correct.float()
    else:
        trains = torch.ones_like(correct)
        advantages = leave_one_out_advantages(correct.float(), groups)
    rollouts = Rollouts(
        prompts=[Prompt(str(i), "", "") for i in range(len(pool.correct))],
        group_ids=groups,
        responses=[],
        engine_logprobs=[],
        truncated=torch.zeros_like(correct),
        rewards=correct.float(),
        verdicts=correct.char(),
        policy_version=0,
        rollout_step=0,
        selected=trains,
    )
    of_sampler = sampler.weigh(rollouts)
    weights = trains.float() if of_sampler is None else trains * of_sampler
    mean = token_weights(lengths, weights, "token_mean", int(lengths.max()))
    scale = float(pool.lengths.float().mean(1).sum()) / (mean.divisor or 1.0)
    return scale * advantages * mean.per_token.float()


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
