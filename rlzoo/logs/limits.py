"""Defines the limits that end a run, and predicts its number of rollout steps from them."""

import math
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from rlzoo.errors import UserError
from rlzoo.types.truncation import Truncation
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import AtLeast1, Positive

MAX_STEPS = 10**12


@checked
@dataclass(frozen=True)
class Limits:
    """The limits that end a run. They are checked before each rollout step; None means no limit."""

    # Counts training responses, including those that are filtered out and those that
    # `extend_rollouts` generates. Pilot responses, which a sampler generates to estimate a prompt's
    # difficulty, count too.
    max_responses: AtLeast1 | None = None
    # Counts the generated tokens of the responses that `max_responses` counts.
    max_tokens: AtLeast1 | None = None
    max_seconds: Positive | None = None  # wall time, summed over resumes
    max_updates: AtLeast1 | None = None  # optimizer steps
    # Like `max_responses`, but does not count the responses that `extend_rollouts` adds.
    max_own_responses: AtLeast1 | None = None


NO_LIMITS = Limits()


class AddedResponses(NamedTuple):
    """The number and length of the extra responses that `extend_rollouts` generates.

    Both are relative to the normal responses: a `number` of 1 means one extra response for each.
    """

    number: float = 0.0
    # The number of newly generated tokens in an extra response, divided by the length of a normal
    # response.
    length: float = 1.0
    trains: bool = True


class StepCosts(NamedTuple):
    """The responses, updates and tokens that a run spends in each rollout step."""

    responses: int
    updates: int
    # The number of pilots per epoch: responses that the sampler generates to estimate each prompt's
    # difficulty.
    pilots: int = 0
    steps_per_epoch: int = 1
    # The mean length of a response, in tokens; 0 if it is unknown.
    tokens: float = 0
    # The number of pilot responses (generated to estimate difficulty) that are also trained on.
    # These are counted both in `pilots` and in `responses`.
    reused: int = 0
    # The number of responses that `extend_rollouts` generates in addition to `responses`.
    added: int = 0
    # The number of steps for which the sampler generates pilots at once. None means an epoch.
    steps_per_allocation: int | None = None

    def num_allocations(self, steps: int) -> int:
        """Returns how often the sampler sets budgets in the first `steps` rollout steps."""
        return math.ceil(steps / (self.steps_per_allocation or self.steps_per_epoch))

    def num_pilots(self, steps: int) -> int:
        """Returns the number of pilots that the first `steps` rollout steps generate."""
        allocations = self.num_allocations(steps)
        return allocations * self.pilots // self.num_allocations(self.steps_per_epoch)

    @property
    def mean_responses(self) -> float:
        """The mean number of responses generated per step.

        It includes the responses that estimate difficulty (`pilots`), but not those from
        `extend_rollouts` (`added`).
        """
        return self.responses + (self.pilots - self.reused) / self.steps_per_epoch

    def with_added(self, added: AddedResponses) -> StepCosts:
        """Returns these costs plus those of the extra responses from `extend_rollouts`.

        Those responses also change the mean length.
        """
        number = round(added.number * self.responses)
        share = number / (self.mean_responses + number)
        return self._replace(added=number, tokens=self.tokens * (1 - share * (1 - added.length)))


class Spent(NamedTuple):
    """The rollout steps, responses, tokens, updates and seconds that a run has spent so far."""

    steps: int = 0
    responses: int = 0
    # How many of `responses` were generated to estimate prompts' difficulty, and have not been
    # reused for training.
    pilots: int = 0
    tokens: int = 0
    updates: int = 0
    seconds: float = 0.0
    added: int = 0  # how many of `responses` came from `extend_rollouts`


def pilot_reuse(sampler: object, data: object) -> bool | Literal["first_step"]:
    """Returns whether responses sampled to estimate difficulty (pilots) are also trained on.

    This resolves `sampler.reuse=auto`. The value "first_step" is returned unchanged.

    `sampler` and `data` may be the sampler and the data module, or their settings.
    """
    reuse = getattr(sampler, "reuse", False)
    if reuse == "auto":
        is_unbiased = getattr(sampler, "weighting", None) == "unbiased"
        if is_unbiased or getattr(data, "partial_rollout_tokens", None) is not None:
            return False
        # Pilots from older weights need corrections that a user's own loss may lack. With top-p or
        # top-k, their sampling masks are unknown.
        is_truncated = Truncation.of(getattr(data, "top_k", 0), getattr(data, "top_p", 1.0))
        return "first_step" if is_truncated or getattr(data, "has_plain_training", False) else True
    return "first_step" if reuse == "first_step" else bool(reuse)


def allocation_steps(sampler: object, refresh_every: int | None) -> int | None:
    """Returns how many rollout steps a sampler's allocation of responses to prompts covers.

    None means a whole epoch. `sampler` may be an instance or a class.
    """
    return 1 if getattr(sampler, "per_step", False) else refresh_every


def step_costs(sampler: object, data: Any, updates: int, prompts: int) -> StepCosts:
    """Computes a rollout step's costs from the settings.

    `prompts` is the number of prompts in an epoch.

    At most `responses_per_prompt` pilots of a prompt are reused for training. Any further pilots
    add to the costs.

    Args:
        sampler, data: the sampler and the data module, or their settings.
    """
    pilots = getattr(sampler, "pilots", None) or 0
    reused = min(pilots, data.responses_per_prompt) if pilot_reuse(sampler, data) is True else 0
    return StepCosts(
        responses=data.responses_per_step,
        updates=updates,
        pilots=prompts * pilots,
        steps_per_epoch=prompts * data.responses_per_prompt // data.responses_per_step or 1,
        reused=prompts * reused,
        steps_per_allocation=allocation_steps(sampler, getattr(data, "refresh_every", None)),
    )


def run_length(
    limits: Limits, costs: StepCosts, max_epochs: int | None = None, done: Spent | None = None
) -> tuple[int, str] | None:
    """Predicts after how many rollout steps a run reaches its first limit.

    Returns that number and the limit as `key=value`, or None if no limit ends the run.
    `max_seconds` is ignored, since time cannot be predicted here. `costs` applies to the steps
    after `done`.
    """
    done = done or Spent()

    def responses(steps: int) -> int:
        pilots = costs.num_pilots(steps) - costs.num_pilots(done.steps)
        in_steps = (steps - done.steps) * (costs.responses + costs.added)
        reused = (steps - done.steps) * costs.reused // costs.steps_per_epoch
        return done.responses + in_steps + pilots - reused

    def own_responses(steps: int) -> int:
        return responses(steps) - done.added - (steps - done.steps) * costs.added

    def tokens(steps: int) -> float:
        return done.tokens + costs.tokens * (responses(steps) - done.responses)

    def updates(steps: int) -> int:
        return done.updates + (steps - done.steps) * costs.updates

    # Maps each limit's name to a pair: the limit, and a function that gives the amount spent after
    # n steps.
    spent: dict[str, tuple[int | None, Callable[[int], float]]] = {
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
    """Raises a UserError unless an epoch is a whole number of rollout steps."""
    total = prompts * responses_per_prompt
    if total % responses_per_step:
        raise UserError(
            f"datamodule.prompts_per_epoch={prompts} times"
            f" responses_per_prompt={responses_per_prompt} is {total} responses,"
            f" not a multiple of responses_per_step={responses_per_step}. Change one of the three."
        )
