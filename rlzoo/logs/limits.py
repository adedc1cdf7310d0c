"""When a run ends, and how many rollout steps it makes until then."""

import math
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from rlzoo.errors import UserError
from rlzoo.introspection import checked
from rlzoo.values import AtLeast1, Positive

MAX_STEPS = 10**12


@checked
@dataclass(frozen=True)
class Limits:
    """Stop conditions, checked before each rollout step; None never stops."""

    max_responses: AtLeast1 | None = None  # of training, including filtered ones, and of pilots
    max_tokens: AtLeast1 | None = None  # generated tokens of these responses
    max_seconds: Positive | None = None  # wall time, summed over resumes
    max_updates: AtLeast1 | None = None  # optimizer steps


class StepCosts(NamedTuple):
    """What a run spends in each rollout step."""

    responses: int
    updates: int
    pilots: int = 0  # responses at the start of each epoch
    steps_per_epoch: int = 1
    tokens: float = 0  # of a mean response; 0 if unknown


class Spent(NamedTuple):
    """What a run has spent so far."""

    steps: int = 0
    responses: int = 0
    pilots: int = 0  # of these responses
    tokens: int = 0
    updates: int = 0
    seconds: float = 0.0


def run_length(
    limits: Limits, costs: StepCosts, max_epochs: int | None = None, done: Spent | None = None
) -> tuple[int, str] | None:
    """The rollout steps of a run until its first limit, and that limit as `key=value`; None if no
    limit ends it. Seconds are not predictable. `costs` are those of the steps after `done`."""
    done = done or Spent()
    epochs_begun = math.ceil(done.steps / costs.steps_per_epoch)

    def responses(steps: int) -> int:
        epochs = math.ceil(steps / costs.steps_per_epoch) - epochs_begun
        return done.responses + (steps - done.steps) * costs.responses + epochs * costs.pilots

    def tokens(steps: int) -> float:
        return done.tokens + costs.tokens * (responses(steps) - done.responses)

    def updates(steps: int) -> int:
        return done.updates + (steps - done.steps) * costs.updates

    spent: dict[str, tuple[int | None, Callable[[int], float]]] = {  # by a number of steps
        "limits.max_responses": (limits.max_responses, responses),
        "limits.max_tokens": (limits.max_tokens, tokens),
        "limits.max_updates": (limits.max_updates, updates),
        "trainer.max_epochs": (max_epochs, lambda steps: steps // costs.steps_per_epoch),
    }
    ends = [
        (1 + bisect_left(range(1, MAX_STEPS), float(limit), key=cost), f"{name}={limit:,}")
        for name, (limit, cost) in spent.items()
        if limit and limit > 0 and cost(MAX_STEPS) > cost(0)
    ]
    return min(ends, key=lambda end: end[0], default=None)


def check_epoch(prompts: int, responses_per_prompt: int, responses_per_step: int) -> None:
    """Raises a UserError unless an epoch of so many prompts is a whole number of rollout steps."""
    total = prompts * responses_per_prompt
    if total % responses_per_step:
        raise UserError(
            f"datamodule.prompts_per_epoch={prompts} times"
            f" responses_per_prompt={responses_per_prompt} is {total} responses,"
            f" not a multiple of responses_per_step={responses_per_step}. Change one of the three."
        )
