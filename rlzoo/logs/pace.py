"""Estimates a run's total rollout steps and remaining time from the cost of its steps so far."""

import math
from dataclasses import replace
from typing import NamedTuple

from rlzoo.logs.limits import Limits, Spent, StepCosts, run_length


class RunProgress(NamedTuple):
    """The number of finished rollout steps, with estimates of total steps and time left.

    An estimate is None if it is unknown.
    """

    step: int = 0
    total_steps: int | None = None
    seconds_left: float | None = None


class Pace:
    """Predicts when a run ends, assuming that future steps cost as much as past ones on average.

    The average is taken over the steps since `start`.

    Args:
        costs: the costs of one step according to the settings. Its `steps_per_epoch` is the number
            of steps between two rounds of pilots.
        start: the totals before this process's first step. Earlier steps are ignored, since a
            resume may change sizes and hardware.
        last_step: the step at which the epochs or the data run out, if they do.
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
        # Once this process has finished a rollout step, `max_updates` is handled separately below,
        # from the measured number of updates per step. That number can be below 1, since skipped
        # updates do not count.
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
            # The sampler estimates the prompts' difficulty periodically, and spreads a fixed number
            # of responses unevenly over each period's steps. So the mean number of responses per
            # step is updated only when a period ends.
            return
        self.measured_until = now
        self.costs = self.costs._replace(
            responses=round((spent.responses - spent.pilots - spent.added) / spent.steps),
            added=round(spent.added / spent.steps),
        )
