"""What `plan=true` and `trial=true` say about partial rollouts."""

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

MIN_SPEEDUP = 1.25  # of a rollout step, which is worth training on older tokens


class Gain(NamedTuple):
    """Partial rollouts in one rollout step of a trial."""

    segment_tokens: int
    longest: int  # tokens of the step's longest response
    step_seconds: float  # with whole responses
    saved_seconds: float | None  # None if they were not measured

    @property
    def speedup(self) -> float | None:
        if self.saved_seconds is None:
            return None
        return self.step_seconds / (self.step_seconds - self.saved_seconds)


def segment_tokens_of(cfg: DictConfig, sampler: Sampler | None = None) -> int | None:
    """The run's `partial_rollout_tokens`, or else the usual number; None if the run cannot have
    partial rollouts.

    Args:
        sampler: that of `cfg`, if it is built already.

    Raises:
        UserError: it cannot, but the setting asks for them.
    """
    if "partial_rollout_tokens" not in cfg.datamodule:  # algo=sft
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
    """Returns a line of `plan=true`, whose advice follows the middle length.

    Args:
        speedups: of a rollout step at each mean length, the shortest first; empty if unknown.
    """
    setting = f"partial_rollout_tokens={tokens}"
    if not speedups:
        return f"trial=true measures whether {setting} makes a rollout step faster."
    factors = ", ".join(f"{speedup:.1f}" for speedup in speedups)
    gain = f"With {setting}, a rollout step is {factors} times as fast at these lengths"
    if speedups[len(speedups) // 2] >= MIN_SPEEDUP:
        return f"{gain}; the hours include that." if is_set(cfg) else f"{gain}: add it."
    return f"{gain}: leave it out."


def trial_note(cfg: DictConfig, gain: Gain) -> str | None:
    """A line of `trial=true`; None if the run neither has partial rollouts nor could use them."""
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
    """A setting to add and its reason, if the run should have or lose partial rollouts."""
    if gain.speedup is None or (gain.speedup >= MIN_SPEEDUP) == is_set(cfg):
        return None
    if is_set(cfg):
        return {"partial_rollout_tokens": None}, "Partial rollouts save too little time here."
    reason = "A step waits for its longest responses, which can go on in the next one."
    return {"partial_rollout_tokens": gain.segment_tokens}, reason


def steady_groups(rollouts: Rollouts, segment_tokens: int) -> list[Group]:
    """The work of a step with partial rollouts, if every step starts responses like these: each
    of them once from its start, and once from each of its cuts."""
    groups: dict[tuple[int, int], Group] = {}  # by prompt and tokens so far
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
    """Seconds that the slowest rank needs for `steady_groups`, whose tokens count as those of
    pilots; collective. The engine must have the policy's weights."""
    groups = steady_groups(rollouts, segment_tokens)
    rank, num_ranks = world()
    indices = groups_of_ranks(groups, generator.params, segment_tokens, num_ranks)[rank]
    start = time.perf_counter()
    with generator.ledger.phase("sampling/pilot"):
        lengths = sample_segments(generator, {i: groups[i] for i in indices}, segment_tokens)
    ranks = all_gather((time.perf_counter() - start, lengths))
    generator.ledger.record_responses("pilot", [n for _, lengths in ranks for n in lengths])
    return float(max(seconds for seconds, _ in ranks))
