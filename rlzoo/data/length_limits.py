"""Stops a run whose default length limits would drop more than a few outliers."""

import math
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import numpy as np

from rlzoo.data.lazy import as_lazy
from rlzoo.data.log import without_data_log
from rlzoo.data.long_rows import naming_row
from rlzoo.data.templates import PromptSource
from rlzoo.errors import UserError
from rlzoo.models.loading import limits_of
from rlzoo.types import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

SPLITS = {"train": "training", "val": "validation"}
# The fraction of a split that a default limit may drop. A validation split is small, so it can have
# more outliers by chance.
MAX_DROPPED = {"train": 0.05, "val": 0.15}
# This many rows always count as outliers, unless they are over a quarter of the split.
NUM_OUTLIERS = 3
# At most this many prompts of each data set and split are measured.
NUM_MEASURED = 512
# A suggested limit covers this fraction of the rows, and is a multiple of `ROUNDING`.
COVERED = 0.99
ROUNDING = 64
# Stands in for the context length of a model that has none.
LONGEST = 2**17


def check_outliers(
    lengths: Sequence[int], key: str, limit: int, context: int | None, split: str, rows: str
) -> None:
    """Raises a UserError that names a better limit, if `limit` drops more than a few rows.

    Args:
        key: the name of the limit among the data module's settings.
        context: the model's context length, if it has one.
        split: "train" or "val".
        rows: what the lengths belong to, for the message.
    """
    allowed = max(MAX_DROPPED[split] * len(lengths), min(NUM_OUTLIERS, len(lengths) / 4))
    num_dropped = sum(length > limit for length in lengths)
    if num_dropped <= allowed:
        return
    room = (context or LONGEST) - 1
    fitting = sorted(length for length in lengths if length <= room)
    if len(lengths) - len(fitting) > allowed:
        fix = "Many of them don't fit the model's context either, so use a model with a longer one."
    else:
        longest = fitting[math.ceil(COVERED * len(fitting)) - 1]
        fix = f"Set datamodule.{key}={min(ROUNDING * math.ceil(longest / ROUNDING), room)}."
    raise UserError(
        f"The default datamodule.{key}={limit} is too low for {num_dropped:,} of the"
        f" {len(lengths):,} {rows} that were measured. {fix} To drop the long ones instead, set"
        " datamodule.on_too_long=drop."
    )


def check_prompt_lengths(
    source: PromptSource, tokenizer: "PreTrainedTokenizerBase", limit: int
) -> None:
    """Applies `check_outliers` to the training and validation prompts of each data set."""
    context = limits_of(tokenizer).longest
    for split, kind in SPLITS.items():
        with without_data_log(), naming_row(source):
            for name, sample in samples(source.load(split)):
                encoded = source.template.encode(sample, tokenizer, context or LONGEST, "keep")
                lengths = [len(prompt.token_ids) for prompt in encoded]
                rows = f"{kind} prompts" if name is None else f"{kind} prompts of {name}"
                check_outliers(lengths, "max_prompt_tokens", limit, context, split, rows)


def samples(prompts: Sequence[Prompt]) -> Iterator[tuple[str | None, list[Prompt]]]:
    """Yields each data set's name, and a sample of its prompts that doesn't follow their order."""
    lazy = as_lazy(prompts)
    members = lazy.sources.indices().items() if lazy.sources else [(None, np.arange(len(lazy)))]
    for name, indices in members:
        sample = np.random.default_rng(0).permutation(indices)[:NUM_MEASURED]
        if len(sample):
            yield name, [*lazy.create(np.sort(sample))]
