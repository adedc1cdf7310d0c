"""Predicts the speedup from `max_staleness` and recommends a value, for `trial=true`."""

import copy
import math
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from lightning import Callback
from omegaconf import DictConfig

from rlzoo.cli.plan_work import Work
from rlzoo.config.assembly.checks import staleness_obstacle
from rlzoo.errors import UserError
from rlzoo.evaluation.report.runs import read_run
from rlzoo.evaluation.report.staleness_gain import (
    StepSeconds,
    advised_staleness,
    describe_idle_share,
    describe_prediction,
    measured_steps,
    predict,
    run_has_server,
)

# To predict the speedup from `max_staleness`, at most this many rollout steps are simulated.
MAX_STEPS = 256


class Outlook(NamedTuple):
    """Simulated on-policy step times, used to predict the speedup from `max_staleness`."""

    steps: list[StepSeconds]
    has_server: bool


class StalenessCheck(Callback):
    """Checks during `trial=true` whether the full run could use `max_staleness`.

    If the setting is used but not supported, it raises the same error as the run would. The trial
    itself has neither prefetching nor partial rollouts, so the check restores both settings on a
    copy of the data module.

    Args:
        cfg: the settings of the full run.
    """

    def __init__(self, cfg: DictConfig) -> None:
        self.cfg = cfg
        self.obstacle: str | None = None

    def on_train_start(self, trainer: Any, algo: Any) -> None:
        settings = self.cfg.datamodule
        data = copy.copy(trainer.datamodule)
        data.prefetch = self.cfg.pipeline != "none"
        data.partial_rollout_tokens = settings.partial_rollout_tokens
        self.obstacle = staleness_obstacle(algo, data)
        if self.obstacle and (value := settings.max_staleness):
            raise UserError(f"max_staleness={value}: {self.obstacle}; or set max_staleness=0.")


def read_outlook(
    cfg: DictConfig, trial_dir: Path, episode_seconds: Sequence[Sequence[float]], work: Work
) -> Outlook | None:
    """Simulates the full run's step times from the metrics.csv that `trial=true` wrote.

    Returns None if that file is missing.

    Args:
        episode_seconds: for each step of the trial, the seconds that each episode spent in its
            tools or its agent.
    """
    if not (trial_dir / "metrics.csv").exists():
        return None
    run = read_run(trial_dir)
    steps = simulated_steps(measured_steps(run), episode_seconds, work)
    return Outlook(steps, run_has_server(run))


def simulated_steps(
    measured: Sequence[StepSeconds], episode_seconds: Sequence[Sequence[float]], work: Work
) -> list[StepSeconds]:
    """Extrapolates a full run's step times from the few steps that `trial=true` measured.

    Steps of equal duration would overlap perfectly, which would overstate the speedup. So each
    simulated step samples its episodes from those of the trial, and waits for the slowest one.
    """
    durations = [seconds for step in episode_seconds for seconds in step]
    pairs = [*zip(measured, episode_seconds, strict=True)]
    # The first measured step is skipped unless it is the only one, since it includes the start-up
    # time of tools and rewards.
    pairs = pairs[1:] or pairs
    num_drains = max(1, work.validations - 1 if durations else 0, work.plans if work.pilots else 0)
    interval = math.ceil(work.steps / num_drains)
    generator = Random(0)
    steps = []
    for index in range(min(work.steps, MAX_STEPS)):
        step, episodes = pairs[index % len(pairs)]
        if episodes:
            slowest = max(generator.choices(durations, k=len(episodes)))
            idle = max(step.rewards, step.idle + slowest - max(episodes))
            step = step._replace(idle=idle, tools=min(step.tools, step.engine + idle))
        steps.append(step._replace(drains=index % interval == 0))
    return steps


def speedup_of_setting(cfg: DictConfig, outlook: Outlook | None) -> float:
    """Predicts how much the run's `max_staleness` setting speeds up its rollout steps."""
    if outlook is None:
        return 1.0
    return predict(outlook.steps, cfg.datamodule.max_staleness, outlook.has_server).speedup


def staleness_note(cfg: DictConfig, outlook: Outlook) -> str | None:
    """Returns the trial's line about the effect of `max_staleness`, or None if it is not set."""
    if not cfg.datamodule.max_staleness:
        return None
    prediction = predict(outlook.steps, cfg.datamodule.max_staleness, outlook.has_server)
    return (
        f"The trial's steps are on-policy. {describe_idle_share(outlook.steps)}"
        f" {describe_prediction(prediction)} The time of the run includes that."
    )


def staleness_advice(cfg: DictConfig, outlook: Outlook) -> tuple[dict[str, int], str] | None:
    """Returns an override that sets `max_staleness`, with its reason, if the run would benefit."""
    prediction = advised_staleness(outlook.steps, outlook.has_server)
    if prediction is None or cfg.datamodule.max_staleness:
        return None
    reason = f"{describe_idle_share(outlook.steps)} {describe_prediction(prediction)}"
    return {"max_staleness": prediction.max_staleness}, reason
