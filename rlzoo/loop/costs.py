"""The line at the start of a run that says what it will generate."""

from rlzoo.callbacks.validation import Validation
from rlzoo.logs.limits import Limits, StepCosts, run_length
from rlzoo.rollouts.datamodule import RolloutDataModule


def describe_costs(
    data: RolloutDataModule, costs: StepCosts, limits: Limits, validation: Validation | None
) -> str:
    """One line with the responses of a rollout step, of pilots and of a validation."""
    step = costs.responses
    tokens = step * data.params.max_response_tokens
    parts = [f"A rollout step generates {step:,} responses (up to {tokens:,} tokens)"]
    if costs.pilots:
        pilots = data.sampler.pilots * data.prompts_per_allocation
        kind = "pilots that also train" if costs.reused == costs.pilots else "pilots"
        parts.append(f"new budgets, every {data.steps_per_allocation} steps, {pilots:,} {kind}")
    extra_pilots = costs.pilots - costs.reused
    length = run_length(limits, costs)
    if validation:
        interval = validation.interval(data, extra_pilots)
        is_reached = interval > 0 and (length is None or interval < length[0])
        when = f"every {interval} steps" if is_reached else "at the start and the end"
        parts.append(f"a validation, {when}, {validation.cost(data):,} responses")
    text = ", ".join(parts) + "."
    if validation and length:
        share = validation.share(data, length[0], extra_pilots)
        if share > 0.5:
            text += f" Validation is {share:.0%} of all responses."
    most = limits.max_responses
    if most and step > most:
        text += (
            f" The run ends after one whole step, although limits.max_responses={most:,} is"
            " less. Smaller steps: datamodule.responses_per_step."
        )
    return text
