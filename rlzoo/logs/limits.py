"""When a run ends, and how many rollout steps it makes until then."""

import math
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from rlzoo.errors import UserError
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import AtLeast1, Positive

MAX_STEPS = 10**12


@checked
@dataclass(frozen=True)
class Limits:
    """Stop conditions, checked before each rollout step; None never stops."""

    max_responses: AtLeast1 | None = None  # of training, including filtered ones, and of pilots
    max_tokens: AtLeast1 | None = None  # generated tokens of these responses
    max_seconds: Positive | None = None  # wall time, summed over resumes
    max_updates: AtLeast1 | None = None  # optimizer steps
    max_own_responses: AtLeast1 | None = None  # as `max_responses`, without those that are added


class AddedResponses(NamedTuple):
    """What an algorithm's `extend_rollouts` generates for each response of a rollout step."""

    number: float = 0.0
    length: float = 1.0  # the new tokens of one, as a share of those of a whole response
    trains: bool = True


class StepCosts(NamedTuple):
    """What a run spends in each rollout step."""

    responses: int
    updates: int
    pilots: int = 0  # responses at the start of each epoch
    steps_per_epoch: int = 1
    tokens: float = 0  # of a mean response; 0 if unknown
    reused: int = 0  # of the pilots, which are among the responses of the epoch's steps
    added: int = 0  # responses that `extend_rollouts` generates beside `responses`

    @property
    def mean_responses(self) -> float:
        """The own responses of a rollout step, with its share of the pilots."""
        return self.responses + (self.pilots - self.reused) / self.steps_per_epoch

    def with_added(self, added: AddedResponses) -> "StepCosts":
        """The costs with added responses, which count towards the mean length too."""
        number = round(added.number * self.responses)
        share = number / (self.mean_responses + number)
        return self._replace(added=number, tokens=self.tokens * (1 - share * (1 - added.length)))


class Spent(NamedTuple):
    """What a run has spent so far."""

    steps: int = 0
    responses: int = 0
    pilots: int = 0  # of these responses
    tokens: int = 0
    updates: int = 0
    seconds: float = 0.0
    added: int = 0  # of the responses


def pilot_reuse(sampler: object, data: object) -> bool | Literal["first_step"]:
    """What `sampler.reuse` means in a run. Both may be objects, or their settings."""
    reuse = getattr(sampler, "reuse", False)
    if reuse == "auto":
        is_unbiased = getattr(sampler, "weighting", None) == "unbiased"
        return not is_unbiased and getattr(data, "partial_rollout_tokens", None) is None
    return "first_step" if reuse == "first_step" else bool(reuse)


def step_costs(sampler: object, data: Any, updates: int, prompts: int) -> StepCosts:
    """The costs by the settings, with an epoch of so many prompts. A budget that is smaller than
    the number of pilots adds to them.

    Args:
        sampler, data: objects, or their settings.
    """
    pilots = getattr(sampler, "pilots", None) or 0
    reused = min(pilots, data.responses_per_prompt) if pilot_reuse(sampler, data) is True else 0
    return StepCosts(
        responses=data.responses_per_step,
        updates=updates,
        pilots=prompts * pilots,
        steps_per_epoch=prompts * data.responses_per_prompt // data.responses_per_step or 1,
        reused=prompts * reused,
    )


def run_length(
    limits: Limits, costs: StepCosts, max_epochs: int | None = None, done: Spent | None = None
) -> tuple[int, str] | None:
    """The rollout steps of a run until its first limit, and that limit as `key=value`; None if no
    limit ends it. Seconds are not predictable. `costs` are those of the steps after `done`."""
    done = done or Spent()
    epochs_begun = math.ceil(done.steps / costs.steps_per_epoch)

    def responses(steps: int) -> int:
        epochs = math.ceil(steps / costs.steps_per_epoch) - epochs_begun
        in_steps = (steps - done.steps) * (costs.responses + costs.added)
        reused = (steps - done.steps) * costs.reused // costs.steps_per_epoch
        return done.responses + in_steps + epochs * costs.pilots - reused

    def own_responses(steps: int) -> int:
        return responses(steps) - done.added - (steps - done.steps) * costs.added

    def tokens(steps: int) -> float:
        return done.tokens + costs.tokens * (responses(steps) - done.responses)

    def updates(steps: int) -> int:
        return done.updates + (steps - done.steps) * costs.updates

    spent: dict[str, tuple[int | None, Callable[[int], float]]] = {  # by a number of steps
        "limits.max_responses": (limits.max_responses, responses),
        "limits.max_tokens": (limits.max_tokens, tokens),
        "limits.max_updates": (limits.max_updates, updates),
        "limits.max_own_responses": (limits.max_own_responses, own_responses),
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
