"""Keeps the questions of the validation set, the test set and the benchmarks out of training."""

import logging
from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np

from rlzoo.data.lazy import Array, LazyPrompts, PromptIndex, as_lazy
from rlzoo.data.question_keys import is_self_contained, shared_texts
from rlzoo.data.templates import PromptSource
from rlzoo.errors import UserError
from rlzoo.types import Prompt
from rlzoo.types.prompts import text_hash

log = logging.getLogger(__name__)

OnOverlap = Literal["auto", "drop", "warn", "error"]
# Maps a name such as "validation" or "eval.math500" to the prompts of that set.
HeldOut = Mapping[str, Sequence[Prompt]]

VALIDATION = "validation"
TEST = "test"
# `on_overlap=auto` drops at most this fraction of the training prompts.
MAX_DROPPED = 0.5


def held_out_splits(source: PromptSource, val: Sequence[Prompt]) -> dict[str, Sequence[Prompt]]:
    """Returns the validation prompts, and the test prompts if the source has a separate set."""
    return {VALIDATION: val, TEST: separate_test_prompts(source)}


def separate_test_prompts(source: PromptSource) -> Sequence[Prompt]:
    return source.separate_test_prompts() if hasattr(source, "separate_test_prompts") else ()


def is_held_out(index: PromptIndex, held_out: Sequence[Prompt]) -> Array:
    """Returns a [P] bool mask: whether each training prompt is a copy of a held-out prompt.

    A copy has the same question, whatever its case, spacing and system prompt. If several rows
    share a question such as "Play the game", the rest of the row must match too.
    """
    prompts = as_lazy(held_out)
    other = prompts.hashes_as_loaded or prompts.hashes
    shared = shared_texts(index)
    candidates = prompts.subset(np.flatnonzero(np.isin(prompts.hashes.texts, shared)))
    questions = np.array([x.text_key for x in candidates if is_self_contained(x)], np.uint64)
    texts = np.union1d(np.setdiff1d(other.texts, shared), questions)
    return np.asarray(np.isin(index.questions, other.questions) | np.isin(index.texts, texts))


def keys_to_drop(
    train: LazyPrompts,
    held_out: HeldOut,
    on_overlap: OnOverlap,
    uses_references: bool | None = True,
) -> Array:
    """Returns the row keys of the prompts that training leaves out.

    Args:
        uses_references: whether training learns from reference answers or tests. None means that
            it does if the data has answers. If it doesn't, "auto" keeps all prompts.

    Raises:
        UserError: the sets overlap and `on_overlap` is "error", or too few prompts would be left.
    """
    index = train.hashes_as_loaded or train.hashes
    if uses_references is None:
        uses_references = bool((index.answers != np.uint64(text_hash(""))).any())
    has_one_question = bool((index.questions == index.questions[:1]).all())
    if on_overlap == "warn" or (on_overlap == "auto" and (has_one_question or not uses_references)):
        return index.questions[:0]
    masks = {name: is_held_out(index, prompts) for name, prompts in held_out.items()}
    names = " and ".join(name for name, mask in masks.items() if mask.any())
    dropped = np.logical_or.reduce([*masks.values()])
    problem = f"{dropped.sum():,} of {len(dropped):,} training prompts also appear in {names}"
    if names and on_overlap == "error":
        raise UserError(
            f"{problem}. Remove them from one of the files, or set datamodule.on_overlap=drop."
        )
    if names and (dropped.all() or (on_overlap == "auto" and dropped.mean() > MAX_DROPPED)):
        drop = "" if dropped.all() else " datamodule.on_overlap=drop to train on the rest, or"
        raise UserError(
            f"{problem}, so the score would measure memorization. Hold out other questions, or"
            f" set{drop} datamodule.on_overlap=warn to train on them anyway."
        )
    return np.unique(index.questions[dropped])


def without_keys(train: LazyPrompts, keys: Array) -> LazyPrompts:
    """Removes the prompts with these row keys."""
    if not len(keys):
        return train
    remaining = train.subset(np.flatnonzero(~np.isin(train.hashes.questions, keys)))
    if (loaded := train.hashes_as_loaded) is not None:
        remaining.hashes_as_loaded = loaded.at(~np.isin(loaded.questions, keys))
    return remaining


def log_overlap(train: LazyPrompts, remaining: LazyPrompts, held_out: HeldOut) -> None:
    """Logs the dropped prompts, and warns of those that a split still shares with training."""
    if dropped := len(train) - len(remaining):
        log.info(
            f"{dropped:,} training prompts dropped, because they are also validation, test or"
            " benchmark questions (datamodule.on_overlap)."
        )
    for name in (VALIDATION, TEST):
        if (shared := is_held_out(remaining.hashes, held_out[name])).any():
            count = len(np.unique(remaining.hashes.questions[shared]))
            log.warning(
                f"{count} of {len(held_out[name])} {name} prompts also appear in the training data"
                f" (such as {remaining[int(shared.argmax())].id!r}), so the {name} score includes"
                " questions that are trained on. A new run with datamodule.on_overlap=drop leaves"
                " them out."
            )
