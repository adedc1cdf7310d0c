"""How far a run is: its rollout steps in all and the time left, from what its steps have cost."""

import math
from dataclasses import replace
from typing import NamedTuple

from rlzoo.logs.limits import Limits, Spent, StepCosts, run_length


class RunProgress(NamedTuple):
    """The rollout steps that are done, and estimates of the end; None if there is no estimate."""

    step: int = 0
    total_steps: int | None = None
    seconds_left: float | None = None


class Pace:
    """Assumes that the remaining steps cost what those since `start` did on average.

    Args:
        costs: of a step by the settings, with the period of the pilots as an epoch.
        start: before the first step of this process, since a resume may change sizes and hardware.
        last_step: with which the epochs or the data end, if they do.
    """

    def __init__(
        self, limits: Limits, costs: StepCosts, start: Spent, last_step: int | None = None
    ) -> None:
        self.limits = limits
        self.costs = costs
        self.start = start
        self.last_step = last_step
        self.measured_until = start

    def progress(self, now: Spent) -> RunProgress:
        steps = now.steps - self.start.steps
        step_seconds = 0.0
        if steps:
            step_seconds = (now.seconds - self.start.seconds) / steps
            self.measure(now)
        ends = [] if self.last_step is None else [self.last_step]
        # Skipped updates do not count, so a step may make only a fraction of an update on average.
        limits = replace(self.limits, max_updates=None) if steps else self.limits
        if length := run_length(limits, self.costs, done=self.measured_until):
            ends.append(length[0])
        if (most := self.limits.max_updates) and (updates := now.updates - self.start.updates):
            ends.append(now.steps + math.ceil((most - now.updates) * steps / updates))
        if (limit := self.limits.max_seconds) and step_seconds:
            ends.append(now.steps + math.ceil((limit - now.seconds) / step_seconds))
        if not ends:
            return RunProgress(now.steps)
        steps_left = max(1, min(ends) - now.steps)
        return RunProgress(now.steps, now.steps + steps_left, steps_left * step_seconds or None)

    def measure(self, now: Spent) -> None:
        spent = Spent._make(x - before for x, before in zip(now, self.start, strict=True))
        self.costs = self.costs._replace(tokens=spent.tokens / max(1, spent.responses))
        if self.costs.pilots and now.steps % self.costs.steps_per_epoch:
            return  # budgets divide a fixed sum unevenly over the steps until the next pilots
        self.measured_until = now
        self.costs = self.costs._replace(
            responses=round((spent.responses - spent.pilots - spent.added) / spent.steps),
            added=round(spent.added / spent.steps),
        )
