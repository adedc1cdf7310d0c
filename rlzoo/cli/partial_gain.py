"""Estimates the speedup from partial rollouts, so `plan=` and `trial=true` can advise."""

import time
from collections.abc import Sequence
from typing import NamedTuple

import torch
from hydra.utils import instantiate
from omegaconf import DictConfig

from rlzoo.config.assembly.checks import check_partial_rollouts, usual_segment_tokens
from rlzoo.errors import UserError
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.rollouts.partial import groups_of_ranks, sample_segments
from rlzoo.rollouts.segments import Group, PartialResponse
from rlzoo.samplers.base import Sampler
from rlzoo.types import Rollouts
from rlzoo.utils.ranks import all_gather, world
from rlzoo.utils.rng import derive_seed

# Partial rollouts are recommended only if they speed up a rollout step by at least this factor.
# Their drawback is that the policy trains on tokens sampled by older weights.
MIN_SPEEDUP = 1.25


class Gain(NamedTuple):
    """The time that partial rollouts would save per rollout step, measured by `trial=true`."""

    segment_tokens: int
    longest: int  # the length of the step's longest response, in tokens
    step_seconds: float  # the duration of the step without partial rollouts
    # The seconds that partial rollouts would save in the step, or None if this was not measured.
    saved_seconds: float | None

    @property
    def speedup(self) -> float | None:
        if self.saved_seconds is None:
            return None
        return self.step_seconds / (self.step_seconds - self.saved_seconds)


def segment_tokens_of(cfg: DictConfig, sampler: Sampler | None = None) -> int | None:
    """Returns the value of `partial_rollout_tokens` that the speedup estimate assumes.

    That is the run's setting, or the recommended value if it has none. Returns None if the run
    cannot use partial rollouts, or if it sets `max_staleness` but not `partial_rollout_tokens`.

    Args:
        sampler: the run's sampler, if it has already been built.

    Raises:
        UserError: `partial_rollout_tokens` is set, but the run cannot use partial rollouts.
    """
    # The DataModule of `algo=sft` has no `partial_rollout_tokens` setting.
    if "partial_rollout_tokens" not in cfg.datamodule:
        return None
    if cfg.datamodule.max_staleness and not is_set(cfg):
        return None
    limit = cfg.datamodule.max_response_tokens
    tokens: int = cfg.datamodule.partial_rollout_tokens or usual_segment_tokens(limit)
    try:
        check_partial_rollouts(
            tokens,
            limit,
            sampler or instantiate(cfg.sampler),
            has_tools=cfg.get("environment") is not None,
            prefetch=cfg.pipeline != "none",
            replay=cfg.replay,
        )
    except UserError:
        if is_set(cfg):
            raise
        return None
    return tokens


def is_set(cfg: DictConfig) -> bool:
    return cfg.datamodule.get("partial_rollout_tokens") is not None


def plan_note(cfg: DictConfig, tokens: int, speedups: Sequence[float]) -> str:
    """Returns the line about partial rollouts that `plan=true` prints.

    The advice depends on the speedup at the middle one of the assumed response lengths.

    Args:
        speedups: the speedup of a rollout step at each assumed mean response length, the shortest
            first. Empty if it is unknown.
    """
    setting = f"partial_rollout_tokens={tokens}"
    if not speedups:
        return f"trial=true measures whether {setting} makes a rollout step faster."
    factors = ", ".join(f"{speedup:.1f}" for speedup in speedups)
    gain = f"With {setting}, a rollout step is {factors} times as fast at these lengths"
    if speedups[len(speedups) // 2] >= MIN_SPEEDUP:
        if is_set(cfg):
            return f"{gain}; the hours include that."
        return f"{gain}. If responses may begin with older weights, add it."
    return f"{gain}: leave it out."


def trial_note(cfg: DictConfig, gain: Gain) -> str | None:
    """Returns the line about partial rollouts that `trial=true` prints.

    Returns None if the run does not use partial rollouts and no response was long enough to be cut.
    """
    setting = f"partial_rollout_tokens={gain.segment_tokens}"
    if gain.longest <= gain.segment_tokens:
        note = f"{setting} gains nothing: the longest response has {gain.longest} tokens."
        return note if is_set(cfg) else None
    steps = (
        f"With {setting}, a rollout step has {gain.segment_tokens:,} decoding steps instead of"
        f" {gain.longest:,}"
    )
    if gain.speedup is None:
        return f"{steps}. Its time is not measured: the steps of this trial are smaller."
    return f"{steps}, and is {gain.speedup:.1f} times as fast."


def trial_advice(cfg: DictConfig, gain: Gain) -> tuple[dict[str, int | None], str] | None:
    """Returns an override that turns partial rollouts on or off, with its reason.

    Returns None if the run's setting is already right, or if the speedup was not measured.
    """
    if gain.speedup is None or (gain.speedup >= MIN_SPEEDUP) == is_set(cfg):
        return None
    if is_set(cfg):
        return {"partial_rollout_tokens": None}, "Partial rollouts save too little time here."
    reason = "A step waits for its longest responses, which can go on in the next one."
    return {"partial_rollout_tokens": gain.segment_tokens}, reason


def steady_groups(rollouts: Rollouts, segment_tokens: int) -> list[Group]:
    """Builds the unfinished responses that a typical partial-rollout step would continue.

    If every step starts responses like `rollouts`, then each step generates every segment of them
    once. So each response appears once empty, and once cut at each multiple of `segment_tokens`.
    """
    # The groups of unfinished responses, keyed by (prompt index, number of tokens generated so
    # far).
    groups: dict[tuple[int, int], Group] = {}
    for i, prompt in enumerate(rollouts.group_ids.tolist()):
        for length in range(0, len(rollouts.responses[i]), segment_tokens):
            response = PartialResponse(
                derive_seed("trial", i, length),
                rollouts.responses[i][:length],
                rollouts.engine_logprobs[i][:length],
                torch.zeros(length, dtype=torch.int32),
            )
            group = groups.setdefault((prompt, length), Group(rollouts.prompts[prompt], []))
            group.responses.append(response)
    return [*groups.values()]


def generation_seconds(
    generator: RolloutGenerator, rollouts: Rollouts, segment_tokens: int
) -> float:
    """Times the generation of one typical step with partial rollouts, on the slowest rank.

    The step generates one segment for each response of `steady_groups`.

    All ranks must call it, and the engine must have the policy's weights. The generated tokens are
    counted as pilot tokens.
    """
    groups = steady_groups(rollouts, segment_tokens)
    rank, num_ranks = world()
    indices = groups_of_ranks(groups, generator.params, segment_tokens, num_ranks)[rank]
    start = time.perf_counter()
    with generator.ledger.phase("sampling/pilot"):
        lengths = sample_segments(generator, {i: groups[i] for i in indices}, segment_tokens)
    ranks = all_gather((time.perf_counter() - start, lengths))
    generator.ledger.record_responses("pilot", [n for _, lengths in ranks for n in lengths])
    return float(max(seconds for seconds, _ in ranks))
