"""Fits the default batch sizes and length limits to the data and the model."""

import math
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

from rlzoo.data.lazy import LazyPrompts, as_lazy
from rlzoo.data.log import without_data_log
from rlzoo.data.long_rows import naming_row
from rlzoo.data.templates import PromptSource
from rlzoo.errors import UserError
from rlzoo.types import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

# For a small data set, the rollout batch shrinks so that an epoch has about this many steps.
STEPS = 8
# Prompt lengths are measured only if the training set has at most this many prompts.
MAX_MEASURED = 2_048


class DataSize(NamedTuple):
    """The size of the data, as measured before a run."""

    prompts: int  # the number of training prompts
    # The number of validation prompts; None if the data is too large to measure.
    validated: int | None = None
    # The token count of the longest prompt within `max_prompt_tokens`. It is None if lengths were
    # not measured, as for a large data set.
    longest: int | None = None


class Sizes(NamedTuple):
    """The arguments of `RolloutDataModule` whose defaults adapt to the data and the model."""

    prompts_per_epoch: int
    responses_per_step: int
    max_prompt_tokens: int
    max_response_tokens: int


def measure_prompts(
    source: PromptSource,
    tokenizer: "PreTrainedTokenizerBase",
    max_prompt_tokens: int,
    drop_overlap: Callable[[LazyPrompts, Sequence[Prompt]], Sequence[Prompt]],
) -> DataSize:
    """Counts the training prompts within the length limit, and measures the longest prompt.

    If the training data is lazy or has more than `MAX_MEASURED` prompts, all of its prompts are
    counted and none is measured.

    Args:
        drop_overlap: takes the training and validation prompts, and returns those to train on.

    Raises:
        UserError: all training prompts are too long.
    """
    with without_data_log():
        train = source.load("train")
        if isinstance(train, LazyPrompts) or len(train) > MAX_MEASURED:
            return DataSize(len(train))
        val = source.load("val")
        train = drop_overlap(as_lazy(train), val)
        encoded = source.template.encode([*train, *val], tokenizer, max_prompt_tokens, "keep")
    lengths = [len(prompt.token_ids) for prompt in encoded]
    allowed = [length for length in lengths if length <= max_prompt_tokens]
    num_prompts = sum(length <= max_prompt_tokens for length in lengths[: len(train)])
    # No training prompt fits the length limit. Encoding them again raises an error that says why
    # they are so long.
    if not num_prompts:
        with naming_row(source):
            source.template.encode(train, tokenizer, max_prompt_tokens, "drop")
    return DataSize(num_prompts, len(val), max(allowed, default=None))


def fit_sizes(
    sizes: Sizes,
    automatic: Collection[str],
    responses_per_prompt: int,
    context: int | None,
    data: DataSize | None,
    steps_per_allocation: int | None,
) -> Sizes:
    """Lowers the sizes that the user has not set, so that they fit the data and the model.

    Args:
        automatic: the names of the sizes that may change.
        context: the model's context length in tokens; None if it has no limit.
        data: the measured size of the data; None if it is unknown.
        steps_per_allocation: see `rlzoo.logs.limits.allocation_steps`.
    """
    if context is not None:
        sizes = fit_lengths(sizes, automatic, context, None if data is None else data.longest)
    if data is not None and data.prompts > 0:
        sizes = fit_steps(
            sizes, automatic, responses_per_prompt, data.prompts, steps_per_allocation
        )
        if "prompts_per_epoch" in automatic:
            check_step_fits(sizes, responses_per_prompt, data.prompts)
    return sizes


def check_step_fits(sizes: Sizes, group: int, num_prompts: int) -> None:
    """Raises a UserError if the data has too few prompts to fill a whole number of steps."""
    step = sizes.responses_per_step
    needed = step // math.gcd(step, group)
    if needed <= num_prompts:
        return
    # A power of two divides evenly among the usual numbers of updates and GPUs.
    prompts = 2 ** int(math.log2(sizes.prompts_per_epoch))
    other_fix = f" or responses_per_prompt={step // prompts}" if step % prompts == 0 else ""
    raise UserError(
        f"datamodule.responses_per_step={step} with responses_per_prompt={group} needs {needed} "
        f"training prompts, but the data has only {num_prompts}. Duplicate rows count once, and "
        f"validation prompts don't count. Set responses_per_step={prompts * group}{other_fix}, or "
        "add data."
    )


def fit_lengths(
    sizes: Sizes, automatic: Collection[str], context: int, longest_prompt: int | None
) -> Sizes:
    """Lowers the prompt and response limits so that together they fit the model's context.

    Only the limits named in `automatic` change.
    """
    prompt = sizes.max_prompt_tokens
    response = sizes.max_response_tokens
    # A prompt that fills the context cannot be answered, so it must not limit the other responses.
    if longest_prompt is None or longest_prompt >= context:
        longest_prompt = min(prompt, context // 4)
    if "max_response_tokens" in automatic:
        response = max(1, min(response, context - longest_prompt))
    if "max_prompt_tokens" in automatic:
        prompt = max(1, min(prompt, context - response))
    return sizes._replace(max_prompt_tokens=prompt, max_response_tokens=response)


def fit_steps(
    sizes: Sizes,
    automatic: Collection[str],
    group: int,
    num_prompts: int,
    steps_per_allocation: int | None,
) -> Sizes:
    """Lowers the prompts per epoch and the responses per rollout step to fit a small data set.

    An epoch then covers all prompts, except for a few that would not fill a whole rollout step.
    Each step consists of complete groups.

    Args:
        group: responses per prompt.
        steps_per_allocation: see `allocation_steps`. Together, that many steps must hold a whole
            number of groups.
    """
    epoch = sizes.prompts_per_epoch
    step = sizes.responses_per_step
    follows_data = "prompts_per_epoch" in automatic
    has_whole_groups = steps_per_allocation is None or steps_per_allocation * step % group == 0
    is_valid = has_whole_groups and epoch * group % step == 0
    if is_valid and (epoch <= num_prompts or not follows_data):
        return sizes
    if follows_data:
        epoch = min(epoch, num_prompts)
    if "responses_per_step" in automatic:
        prompts = max(1, min(step // group, epoch // STEPS))  # prompts per rollout step
        if not follows_data:
            prompts = max(n for n in range(1, prompts + 1) if epoch % n == 0)
        step = prompts * group
    if follows_data:
        epoch = next((n for n in range(epoch, 0, -1) if n * group % step == 0), epoch)
    return sizes._replace(prompts_per_epoch=epoch, responses_per_step=step)
