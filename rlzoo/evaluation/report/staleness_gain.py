"""Predicts the speedup from `max_staleness`, using the timings of on-policy rollout steps.

With `max_staleness=K`, step s starts when the updates of step s - K - 1 have ended. The step takes
at least as long as it did without overlap. It shares the engine, tools and rewards with older
steps, which are served first. Its updates follow those of step s - 1.

Steps are assumed to use the engine and the rewards one after another. An engine that decodes
several steps in one batch, or a judge that scores them at once, gains more than predicted.
"""

import math
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

from rlzoo.evaluation.report.runs import Run
from rlzoo.logs.panels import phase_columns

CHOICES = (1, 3, 7)  # the values of `max_staleness` that may be advised
# The advised `max_staleness` is the smallest one that achieves at least this fraction of the
# possible time saving. The possible saving is that of the largest value in `CHOICES`.
MOST_OF_GAIN = 0.8
# `max_staleness` is advised only if it speeds up rollout steps by at least this factor, since it
# means training on stale tokens.
MIN_SPEEDUP = 1.25
MIN_IDLE_SHARE = 0.25
# `max_staleness` is advised only if the median rollout step idles at least this long. Shorter waits
# are just the overhead of a tiny run.
MIN_IDLE_SECONDS = 1.0
IDLE_SHARE = "time/idle_share"
ROLLOUT_PHASES = ("sampling/train", "verifying/train", "gathering/train")
TRAINER_PHASES = ("scoring", "teacher", "training", "policy_change", "weight_sync", "offload")


class StepSeconds(NamedTuple):
    """How many seconds each part of an on-policy rollout step takes."""

    engine: float
    idle: float  # the time in which neither the engine nor the trainer works
    trainer: float
    # The seconds that the step's tool calls or agent episodes would take at the maximum allowed
    # concurrency.
    tools: float = 0.0
    rewards: float = 0.0  # the idle seconds spent computing rewards after the last response
    # Whether generation for this step must wait until training on all earlier steps has ended.
    drains: bool = False

    @classmethod
    def from_row(cls, row: Mapping[str, Any], capacity: int | None) -> "StepSeconds":
        """Reads a row of metrics.csv.

        Args:
            capacity: how many episodes can run at once; see `episode_capacity`.
        """
        rollout = sum(row.get(f"time/{phase}") or 0.0 for phase in ROLLOUT_PHASES)
        trainer = sum(row.get(f"time/{phase}") or 0.0 for phase in TRAINER_PHASES)
        phases = phase_columns(row).items()
        whole = sum(row[column] or 0.0 for column, phase in phases if is_part_of_step(phase))
        idle = min(rollout, row[IDLE_SHARE] * whole)
        in_tools = (row.get("tools/seconds") or 0.0) * (row.get("num_rollouts") or 0)
        return cls(
            engine=rollout - idle,
            idle=idle,
            trainer=trainer,
            tools=min(rollout, in_tools / capacity) if capacity else 0.0,
            rewards=row.get("time/verifying/train") or 0.0,
        )


class Prediction(NamedTuple):
    max_staleness: int
    # The speedup of the rollout steps alone. It leaves out validations, and the responses that a
    # sampler generates to estimate difficulty.
    speedup: float


def is_part_of_step(phase: str) -> bool:
    """Returns whether a timed phase counts toward the step time in `time/idle_share`.

    The phase "other" is left out, since it is mostly the start of the run.
    """
    return phase not in ("checkpointing", "other") and not phase.endswith("/val")


def episode_capacity(settings: Mapping[str, Any]) -> int | None:
    """Returns how many agent episodes or tool calls all ranks can run at once, or None if unknown.

    Args:
        settings: the run's settings, keyed by dotted names.
    """
    per_rank = settings.get("environment.max_episodes") or settings.get("environment.threads")
    counts: list[Any] = [
        per_rank,
        *(settings.get(f"trainer.{x}", 1) for x in ("devices", "num_nodes")),
    ]
    return math.prod(counts) if all(isinstance(count, int) for count in counts) else None


def total_seconds(steps: Sequence[StepSeconds], max_staleness: int, has_server: bool) -> float:
    """Returns the simulated time in seconds to run all `steps` with this `max_staleness`.

    Args:
        has_server: whether the engine is a separate server, which keeps generating during updates.
    """
    # The times at which each step's updates end, preceded by 0 for the start of the run.
    ends = [0.0]
    drained = engine_free = tools_free = rewards_free = 0.0
    for index, step in enumerate(steps):
        if step.drains:
            drained = ends[-1]
        start = max(drained, ends[max(0, index - max_staleness)])
        engine_free = max(engine_free, start) + step.engine
        tools_free = max(tools_free, start) + step.tools
        rewards_free = max(rewards_free, start) + step.rewards
        ready = max(start + step.engine + step.idle, engine_free, tools_free, rewards_free)
        ends.append(max(ready, ends[-1]) + step.trainer)
        if not has_server:
            engine_free += step.trainer
    return ends[-1]


def predict(steps: Sequence[StepSeconds], max_staleness: int, has_server: bool) -> Prediction:
    on_policy = total_seconds(steps, 0, has_server)
    return Prediction(max_staleness, on_policy / total_seconds(steps, max_staleness, has_server))


def idle_share(steps: Sequence[StepSeconds]) -> float:
    return sum(step.idle for step in steps) / sum(x.engine + x.idle + x.trainer for x in steps)


def advised_staleness(steps: Sequence[StepSeconds], has_server: bool) -> Prediction | None:
    """Chooses the smallest `max_staleness` that achieves most of the possible speedup.

    Returns None if the steps hardly wait, or if the speedup is small.
    """
    if not steps or median(step.idle for step in steps) < MIN_IDLE_SECONDS:
        return None
    if idle_share(steps) < MIN_IDLE_SHARE:
        return None
    predictions = [predict(steps, choice, has_server) for choice in CHOICES]
    enough = MOST_OF_GAIN * (1 - 1 / predictions[-1].speedup)
    good = (x for x in predictions if x.speedup >= MIN_SPEEDUP and 1 - 1 / x.speedup >= enough)
    return next(good, None)


def describe_idle_share(steps: Sequence[StepSeconds]) -> str:
    return (
        f"For {idle_share(steps):.0%} of a rollout step, engine and trainer wait for tools, agents"
        " or rewards."
    )


def describe_prediction(prediction: Prediction) -> str:
    return (
        f"With max_staleness={prediction.max_staleness}, rollout steps overlap, and are an"
        f" estimated {prediction.speedup:.1f} times as fast."
    )


def measured_steps(run: Run) -> list[StepSeconds]:
    """Reads the timings of an on-policy run's rollout steps.

    Steps cannot overlap across a sampler's pilot responses, or across the validation of a run with
    episodes. The steps after these are marked with `drains`.
    """
    # Supervised runs and runs of older rlzoo versions lack this metric.
    if IDLE_SHARE not in run.metrics:
        return []
    capacity = episode_capacity(run.config)
    has_episodes = "tools/seconds" in run.metrics
    steps = []
    was_validated = False
    for cells in zip(*run.metrics.values(), strict=True):
        row = dict(zip(run.metrics, cells, strict=True))
        if row.get(IDLE_SHARE) is not None:
            drains = (was_validated and has_episodes) or bool(row.get("time/sampling/pilot"))
            steps.append(StepSeconds.from_row(row, capacity)._replace(drains=drains))
        was_validated = any(x is not None for name, x in row.items() if name.startswith("val/"))
    return steps


def run_has_server(run: Run) -> bool:
    return "engine.addresses" in run.config
