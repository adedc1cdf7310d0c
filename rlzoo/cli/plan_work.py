"""Counts the rollout steps, responses and validations of a planned run."""

import math
from collections import Counter
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from omegaconf import DictConfig, OmegaConf

from rlzoo.callbacks.validation import VALIDATION_SHARE, count_validations
from rlzoo.config.placeholders import expected_length
from rlzoo.config.source_nodes import data_nodes
from rlzoo.logs.limits import AddedResponses

# The number of questions in each benchmark of conf/eval.
QUESTIONS = {
    "gsm8k": 1319,
    "math500": 500,
    "math_lighteval": 5000,
    "minerva": 272,
    "olympiad": 675,
    "aime24": 30,
    "aime25": 30,
    "amc23": 40,
}


class Work(NamedTuple):
    """What a run does until its first limit, if its responses have some mean length."""

    mean: float  # The mean tokens of a response.
    steps: int  # The number of rollout steps.
    updates: int  # An upper bound, since updates without a gradient are skipped.
    responses: int  # The number of responses for training.
    plans: int  # How often the sampler allocates budgets.
    pilots: int  # The number of pilot responses.
    reused: int  # The number of pilots that also count in `responses`.
    validations: int
    validated: int  # The number of responses in all validations.
    ended_by: str | None  # The first limit; None if there is none and this is one epoch.
    added: int = 0  # The number of responses that `extend_rollouts` generates.
    added_mean: float = 0.0  # The mean new tokens of an added response.
    validated_length: float = 1.0  # A validation response is so many times as long as `mean`.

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
    """The work of a run until its first limit.

    Args:
        mean: tokens of a response.
        num_validated: questions of the validation set, if they were counted.
        updates: of a rollout step; None reads the settings.
        added: by the algorithm's `extend_rollouts`.
        context: the model's positions, which limit the responses of validation too.
        sampler, sampled: see `expected_length`.
        val_lengths: the tokens of some responses at validation's highest length limit. Without
            them, lengths are taken to grow in proportion to the limit.
        steps: counts the work of so many rollout steps, whatever the limits are.
    """
    costs, length = expected_length(cfg, mean, updates, added, sampler, sampled)
    last_step, ended_by = length or (costs.steps_per_epoch, None)
    steps = steps or last_step
    plans = math.ceil(steps / costs.steps_per_epoch)
    # The interval of validation follows the settings, whatever a sampler adds.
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
        plans=plans,
        pilots=plans * costs.pilots,
        reused=steps * costs.reused // costs.steps_per_epoch,
        validations=times,
        validated=validated,
        ended_by=ended_by,
        added=steps * costs.added,
        added_mean=mean * added.length if added else 0.0,
        validated_length=total_length / max(1, validated),
    )


def validations(
    cfg: DictConfig, steps: int, per_step: float, prompts: int | None
) -> tuple[int, Counter[int]]:
    """How often a run is validated, first and last included, and the number of these responses for
    each maximum length.

    Args:
        per_step: responses of a rollout step, pilots included.
        prompts: of the validation set; None: as many as the configuration allows.
    """
    if OmegaConf.select(cfg, "callbacks.validation") is None:
        return 0, Counter()
    k = cfg.datamodule.val_responses
    if prompts is None:
        prompts = sum(
            x.get("num_val") or x.get("val_prompts") or 0 for x in data_nodes(cfg).values()
        )
    limit = cfg.datamodule.get("val_max_response_tokens") or cfg.datamodule.max_response_tokens
    # Each set has an interval (None for the default one), responses, and their maximum length.
    costs: list[tuple[int | None, int, int]] = [(None, prompts * k, limit)]
    for name, suite in suites(cfg).items():
        responses = (questions(name, suite) or 0) * (suite.k or k)
        costs.append((suite.every, responses, suite.max_response_tokens or limit))
    interval = cfg.val_every
    if interval == "auto":
        cost = sum(cost for every, cost, _ in costs if every is None)
        interval = math.ceil(cost * (1 - VALIDATION_SHARE) / VALIDATION_SHARE / per_step)
    by_limit = Counter[int]()
    for every, cost, tokens in costs:
        by_limit[tokens] += count_validations(steps, interval if every is None else every) * cost
    return count_validations(steps, interval), by_limit


def suites(cfg: DictConfig) -> dict[str, DictConfig]:
    """Benchmarks that a run is validated on, by name."""
    return dict(OmegaConf.select(cfg, "callbacks.validation.suites") or {})


def questions(name: str, suite: DictConfig) -> int | None:
    """The size of a benchmark; None if only its file tells."""
    return suite.data.get("num_test") or QUESTIONS.get(name)
