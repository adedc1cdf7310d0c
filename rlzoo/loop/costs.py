"""Describes how many responses a run will generate, for the table printed at its start."""

from rlzoo.callbacks.validation import Validation
from rlzoo.logs.limits import Limits, StepCosts, pilot_reuse, run_length
from rlzoo.logs.progress import format_duration, format_rows
from rlzoo.rollouts.datamodule import RolloutDataModule
from rlzoo.samplers.base import Sampler


def describe_costs(
    data: RolloutDataModule,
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
            use += ", and some also train"
        rows["pilots"] = f"{pilots:,} responses {every(data.steps_per_allocation)}; they {use}"
    extra_pilots = costs.pilots - costs.reused
    length = run_length(limits, costs, max_epochs)
    notes = sampler_notes(data.sampler, step, limits)
    if is_extended and (limits.max_responses or limits.max_tokens):
        notes.append("The algorithm may generate more, which counts towards the limits too.")
    elif is_extended:
        notes.append("The algorithm may generate more in each step; trial=true measures how much.")
    if validation:
        interval = validation.interval(data, extra_pilots)
        rows["validation"] = describe_validation(validation, data, interval, length)
        if length and (share := validation.share(data, length[0], extra_pilots)) > 0.5:
            notes.append(f"Validation is {share:.0%} of all responses.")
    if ends := describe_ends(length, limits):
        rows["run"] = ends
    most = limits.max_responses
    if most and step > most:
        notes.append(
            f"The run ends after one whole step, although limits.max_responses={most:,} is"
            " less. Smaller steps: datamodule.responses_per_step."
        )
    return "\n".join([format_rows(rows), *notes, ""])


def sampler_notes(sampler: Sampler, responses_per_step: int, limits: Limits) -> list[str]:
    """Returns notes for the table of costs, if the sampler may add or replace prompts.

    The table cannot include these prompts, since their number is not known in advance.
    """
    factor = max(sampler.max_oversampling, sampler.max_rounds if sampler.replaces else 1)
    if factor == 1:
        return []
    notes = [
        f"The sampler adds prompts, for up to {factor * responses_per_step:,} responses a step."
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
    validation: Validation, data: RolloutDataModule, interval: int, length: tuple[int, str] | None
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
