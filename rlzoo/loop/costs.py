"""Predicts how many responses a run will generate, and prints that at startup."""

import logging
from dataclasses import dataclass

from lightning import Trainer
from lightning.pytorch.callbacks import Timer

from rlzoo.callbacks.validation import Validation
from rlzoo.logs.limits import Limits, StepCosts, pilot_reuse, run_length, step_costs
from rlzoo.logs.progress import ProgressBars, format_duration, format_rows
from rlzoo.loop.epochs import limited_length
from rlzoo.loop.trainer_state import get_callbacks
from rlzoo.rewards.trainer_state import RunLength
from rlzoo.rollouts.data import RolloutData
from rlzoo.samplers.base import Sampler
from rlzoo.samplers.step_sizes import largest_step

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ExpectedCosts:
    """The costs and the length of a run, as far as they follow from its settings."""

    data: RolloutData
    limits: Limits
    updates_per_step: int

    @property
    def per_epoch(self) -> StepCosts:
        """The costs of a rollout step, with the pilots of one epoch."""
        data = self.data
        return step_costs(data.sampler, data, self.updates_per_step, data.prompts_per_epoch)

    @property
    def per_allocation(self) -> StepCosts:
        """The costs of a rollout step, with the pilots of one allocation of budgets."""
        data = self.data
        return step_costs(data.sampler, data, self.updates_per_step, data.prompts_per_allocation)

    @property
    def untrained_pilots(self) -> int:
        """The number of pilot rollouts in an epoch that do not train."""
        costs = self.per_epoch
        return costs.pilots - costs.reused

    def run_length(self, trainer: Trainer) -> RunLength:
        """Returns the number of updates per step, per epoch and, if limited, in the run."""
        updates = self.updates_per_step
        totals = [trainer.max_steps] if trainer.max_steps > 0 else []
        if length := run_length(self.limits, self.per_epoch, trainer.max_epochs):
            totals.append(length[0] * updates)
        # `limit_train_batches=0` still allows a validation, whose rewards divide by this length.
        epoch = max(limited_length(trainer, self.data.steps_per_epoch * updates), 1)
        if trainer.max_epochs is not None and trainer.max_epochs > 0:
            totals.append(trainer.max_epochs * epoch)
        return RunLength(updates, epoch, min(totals, default=None))

    def warn_if_endless(self, trainer: Trainer) -> None:
        has_limit = any(limit is not None for limit in vars(self.limits).values())
        has_trainer_limit = trainer.max_epochs not in (None, -1) or trainer.max_steps != -1
        has_timer = any(isinstance(callback, Timer) for callback in get_callbacks(trainer))
        if not (has_limit or has_trainer_limit or has_timer or self.data.replay_files):
            log.warning(
                "This run has no limit: limits.* are null and trainer.max_epochs is -1. It"
                " continues until a callback or a signal stops it."
            )

    def announce(
        self, trainer: Trainer, bars: ProgressBars, validation: Validation | None, is_extended: bool
    ) -> None:
        """Prints the table of costs. See `describe_costs` for `is_extended`."""
        data = self.data
        if not data.replay_files:
            table = describe_costs(
                data, self.per_epoch, self.limits, validation, is_extended, trainer.max_epochs
            )
            bars.print_line(table)


def describe_costs(
    data: RolloutData,
    costs: StepCosts,
    limits: Limits,
    validation: Validation | None,
    is_extended: bool = False,
    max_epochs: int | None = None,
) -> str:
    """Returns a table of the responses per step and per validation, and the run's length.

    It also has a row for pilots, the responses that estimate each prompt's difficulty.

    Args:
        is_extended: whether the algorithm has `extend_rollouts`.
        max_epochs: the Trainer's `max_epochs`.
    """
    step = costs.responses
    rows = {"each step": f"{step:,} responses of up to {data.params.max_response_tokens:,} tokens"}
    if costs.pilots:
        pilots = data.sampler.pilots * data.prompts_per_allocation
        use = "set the budgets"
        if costs.reused == costs.pilots:
            use += ", and also train"
        elif pilot_reuse(data.sampler, data):
            use += ", and some are also trained on"
        rows["pilots"] = f"{pilots:,} responses {every(data.steps_per_allocation)}; they {use}"
    extra_pilots = costs.pilots - costs.reused
    length = run_length(limits, costs, max_epochs)
    notes = sampler_notes(data.sampler, step, limits)
    if is_extended and (limits.max_responses or limits.max_tokens):
        notes.append(
            "The algorithm may generate extra responses, which also count towards the limits."
        )
    elif is_extended:
        notes.append(
            "The algorithm may generate extra responses in each step. Use trial=true to measure how"
            " many."
        )
    if validation:
        interval = validation.interval(data, extra_pilots)
        rows["validation"] = describe_validation(validation, data, interval, length)
        if length and (share := validation.share(data, length[0], extra_pilots)) > 0.5:
            notes.append(f"Validation accounts for {share:.0%} of all responses.")
    if ends := describe_ends(length, limits):
        rows["run"] = ends
    most = limits.max_responses
    if most and step > most:
        notes.append(
            f"The run will complete one full step, which exceeds limits.max_responses={most:,}. For"
            " smaller steps, lower datamodule.responses_per_step."
        )
    return "\n".join([format_rows(rows), *notes, ""])


def sampler_notes(sampler: Sampler, responses_per_step: int, limits: Limits) -> list[str]:
    """Returns notes for the table of costs, if the sampler may change the size of a step.

    The table cannot include such changes, since they are not known in advance.
    """
    if sampler.max_step_ratio is not None:
        largest = largest_step(sampler, responses_per_step)
        return [
            f"The sampler varies the size of a step, up to {largest:,} responses. The numbers above"
            f" assume {responses_per_step:,} on average."
        ]
    factor = max(sampler.max_oversampling, sampler.max_rounds if sampler.replaces else 1)
    if factor == 1:
        return []
    notes = [
        (
            f"The sampler may add prompts, generating up to {factor * responses_per_step:,}"
            " responses per step."
        )
    ]
    if limits.max_responses or limits.max_own_responses or limits.max_tokens:
        notes.append("All of them count towards the limits, so the run may have fewer steps.")
    return notes


def describe_ends(length: tuple[int, str] | None, limits: Limits) -> str:
    """Describes the run's length, such as "about 28 steps (limits.max_responses=7,168)".

    The text is empty if the run has no limits.

    Args:
        length: the result of `run_length`: the number of rollout steps, and the limit that sets it.
    """
    ends = []
    if length:
        steps, limit = length
        ends.append(f"about {steps:,} steps ({limit})" if steps > 1 else f"1 step ({limit})")
        if limits.max_tokens and not limit.startswith("limits.max_tokens"):
            ends.append(f"no new step after {limits.max_tokens:,} generated tokens")
    elif limits.max_tokens:
        ends.append(f"{limits.max_tokens:,} generated tokens")
    if limits.max_seconds:
        ends.append(f"no new step after {format_duration(limits.max_seconds)}")
    return ", ".join(ends)


def describe_validation(
    validation: Validation, data: RolloutData, interval: int, length: tuple[int, str] | None
) -> str:
    """Describes the responses of a validation, then those of benchmarks with their own interval."""
    texts = [f"{validation.cost(data):,} responses {describe_interval(interval, length)}"]
    for name, suite in validation.prepared.items():
        if (own_interval := validation.suites[name].every) is not None:
            when = describe_interval(own_interval, length)
            texts.append(f"{len(suite.prompts) * suite.k:,} for {name} {when}")
    return "; ".join(texts)


def describe_interval(interval: int, length: tuple[int, str] | None) -> str:
    """Says when a validation takes place. `length` is the result of `run_length`."""
    is_reached = interval > 0 and (length is None or interval < length[0])
    return every(interval) if is_reached else "at the start and at the end"


def every(steps: int) -> str:
    return "in every step" if steps == 1 else f"every {steps:,} steps"
