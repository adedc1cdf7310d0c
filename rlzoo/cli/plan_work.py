"""Counts the rollout steps, responses and validations of a planned run."""

import math
from collections import Counter
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from omegaconf import DictConfig, OmegaConf

from rlzoo.callbacks.validation import VALIDATION_SHARE, count_validations
from rlzoo.cli.plan_data import num_questions, num_validation_prompts
from rlzoo.config.placeholders import expected_length
from rlzoo.logs.limits import AddedResponses
from rlzoo.utils.server_split import uses_servers


class Work(NamedTuple):
    """A run's counts of steps, responses and validations at one assumed response length."""

    mean: float  # The assumed mean length of a response, in tokens.
    steps: int  # The number of rollout steps.
    # The number of optimizer updates. This is an upper bound, since updates without a gradient are
    # skipped.
    updates: int
    responses: int  # The number of responses for training.
    # How often the sampler decides how many responses each prompt gets.
    plans: int
    # The number of pilot responses, which are sampled to estimate a prompt's difficulty.
    pilots: int
    # How many pilot responses (sampled to estimate a prompt's difficulty) are also trained on.
    # These count in `responses` too.
    reused: int
    validations: int
    validated: int  # The number of responses in all validations.
    # The limit that ends the run, as `key=value`. None means that no limit does; the counts then
    # cover one epoch. `count_work` ignores `limits.max_seconds`; only `trial=true` takes that limit
    # into account.
    ended_by: str | None
    # The number of extra responses that the algorithm's `extend_rollouts` hook generates.
    added: int = 0
    # The mean number of newly generated tokens per extra response from the algorithm's
    # `extend_rollouts` hook.
    added_mean: float = 0.0
    # The mean length of a validation response divided by that of a training response (`mean`).
    validated_length: float = 1.0
    # The fraction of the rollout steps that servers generate while an earlier step trains.
    overlap: float = 0.0

    @property
    def tokens(self) -> float:
        validated = self.validated * self.validated_length
        whole_responses = self.responses + self.pilots - self.reused + validated
        return self.mean * whole_responses + self.added_mean * self.added


def count_work(
    cfg: DictConfig,
    mean: float,
    num_validated: int | None = None,
    updates: int | None = None,
    added: AddedResponses | None = None,
    context: int | None = None,
    *,
    sampler: object = None,
    sampled: float = 1.0,
    val_lengths: Sequence[int] = (),
    steps: int | None = None,
) -> Work:
    """Counts the steps, responses and validations of a run until it reaches its first limit.

    Args:
        mean: the mean length of a response, in tokens.
        num_validated: the number of questions in the validation set, if it is known.
        updates: the number of updates per rollout step; None reads it from the settings.
        added: the extra responses that the algorithm's `extend_rollouts` generates.
        context: the model's context length, which also limits the length of validation responses.
        sampler, sampled: see `expected_length`.
        val_lengths: the lengths of some responses that represent those of validation at its highest
            length limit. Without them, lengths are assumed to grow in proportion to the limit.
        steps: if given, the work of this many rollout steps is counted, whatever the limits are.
    """
    costs, length = expected_length(cfg, mean, updates, added, sampler, sampled)
    last_step, ended_by = length or (costs.steps_per_epoch, None)
    steps = steps or last_step
    # The validation interval is computed from `responses_per_step` plus the pilot responses, which
    # are sampled to estimate prompt difficulty. This holds even if a sampler generates more
    # responses per rollout step.
    per_step = costs._replace(responses=cfg.datamodule.responses_per_step).mean_responses
    times, by_limit = validations(cfg, steps, per_step, num_validated)
    validated = by_limit.total()

    def relative_length(limit: int) -> float:
        if val_lengths:
            return fmean(min(tokens, limit) for tokens in val_lengths) / (mean or 1)
        return min(limit, context or limit) / int(cfg.datamodule.max_response_tokens)

    total_length = sum(count * relative_length(limit) for limit, count in by_limit.items())
    return Work(
        mean=mean,
        steps=steps,
        updates=steps * costs.updates,
        responses=steps * costs.responses,
        plans=costs.num_allocations(steps),
        pilots=costs.num_pilots(steps),
        reused=steps * costs.reused // costs.steps_per_epoch,
        validations=times,
        validated=validated,
        ended_by=ended_by,
        added=steps * costs.added,
        added_mean=mean * added.length if added else 0.0,
        validated_length=total_length / max(1, validated),
        overlap=overlapping_share(cfg, steps, costs.num_allocations(steps), costs.pilots > 0),
    )


def overlapping_share(cfg: DictConfig, steps: int, num_allocations: int, has_pilots: bool) -> float:
    """Returns the fraction of the rollout steps that servers generate while an earlier one trains.

    That excludes the first step, and each step whose budgets have to wait for all earlier steps.
    """
    is_one_step = cfg.pipeline == "one_step"
    if not uses_servers(cfg.engine) or not (is_one_step or cfg.datamodule.max_staleness):
        return 0.0
    num_waiting = num_allocations if is_one_step or has_pilots else 1
    return 1 - num_waiting / steps


def validations(
    cfg: DictConfig, steps: int, per_step: float, prompts: int | None
) -> tuple[int, Counter[int]]:
    """Counts a run's validations and the responses that they generate.

    The validations at the start and end of the run are included. The responses are counted
    separately for each limit on the response length.

    Args:
        per_step: the number of responses per rollout step, pilots included.
        prompts: the number of validation prompts. None takes it from the settings. Validations of
            unknown size are left out; see `uncounted_validations`.
    """
    if OmegaConf.select(cfg, "callbacks.validation") is None:
        return 0, Counter()
    k = cfg.datamodule.val_responses
    if prompts is None:
        prompts = num_validation_prompts(cfg) or 0
    limit = cfg.datamodule.get("val_max_response_tokens") or cfg.datamodule.max_response_tokens
    # One tuple per validation set: (steps between validations or None for the default, number of
    # responses, maximum response length).
    costs: list[tuple[int | None, int, int]] = [(None, prompts * k, limit)]
    for name, suite in suites(cfg).items():
        responses = (num_questions(name, suite) or 0) * (suite.k or k)
        costs.append((suite.every, responses, suite.max_response_tokens or limit))
    interval = cfg.callbacks.validation.get("every", cfg.val_every)
    if interval == "auto":
        cost = sum(cost for every, cost, _ in costs if every is None)
        interval = math.ceil(cost * (1 - VALIDATION_SHARE) / VALIDATION_SHARE / per_step)
    by_limit = Counter[int]()
    counts = []
    for every, cost, tokens in costs:
        counts.append(count_validations(steps, interval if every is None else every))
        by_limit[tokens] += counts[-1] * cost
    return max(counts), by_limit


def suites(cfg: DictConfig) -> dict[str, DictConfig]:
    """Returns the benchmarks on which a run is validated, by name."""
    return dict(OmegaConf.select(cfg, "callbacks.validation.suites") or {})


def uncounted_validations(cfg: DictConfig, prompts: int | None) -> list[str]:
    """Names the validation sets that `validations` leaves out, because their size is unknown."""
    if OmegaConf.select(cfg, "callbacks.validation") is None:
        return []
    names = [name for name, suite in suites(cfg).items() if not num_questions(name, suite)]
    is_known = prompts is not None or num_validation_prompts(cfg) is not None
    return names if is_known else ["the run's data", *names]
