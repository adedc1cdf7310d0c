"""Large sets of prompts: created on access and compared by hashes."""

import hashlib
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, overload

import numpy as np
from numpy.typing import NDArray

from rlzoo.data.formats import PARSER_VERSION
from rlzoo.errors import UserError
from rlzoo.types import Prompt
from rlzoo.types.prompts import text_hash, to_bytes

Array = NDArray[Any]

log = logging.getLogger(__name__)

CHUNK = 1024  # prompts that are created together
SYSTEMS = ("system", "system_prompt", "system_message", "system_instruction")  # columns
NUM_COMPARED = 16  # prompts whose tokens ranks compare
NUM_HASHED = 64  # prompts whose tokens stand for all in a checkpoint
IMAGE_TOKENS = 2**20  # more than any image has; a bound until its prompt is tokenized
DEFAULT_ID = re.compile("prompt-[0-9a-f]{16}")


class PromptIndex(NamedTuple):
    """What P prompts are compared by: 40 bytes each."""

    ids: Array  # [P] uint64 hashes
    questions: Array  # [P] uint64, `Prompt.row_key`
    answers: Array  # [P] uint64 hashes of reference answers
    max_tokens: Array  # [P] int64, an upper bound: bytes of the question until it is tokenized
    texts: Array  # [P] uint64, `Prompt.text_key`

    def at(self, indices: Array | slice) -> "PromptIndex":
        return PromptIndex(*(part[indices] for part in self))


class SourceIndex(NamedTuple):
    """The source of each of P prompts."""

    names: tuple[str, ...]
    codes: Array  # [P] int16, index into names

    @classmethod
    def from_names(cls, sources: Sequence[Any]) -> "SourceIndex | None":
        """From the name of each prompt's source; None unless all have one."""
        codes = {name: i for i, name in enumerate(dict.fromkeys(sources))}
        if not codes or None in codes:
            return None
        return cls((*codes,), np.array([codes[name] for name in sources], np.int16))

    def at(self, indices: Array) -> "SourceIndex":
        return self._replace(codes=self.codes[indices])

    def indices(self) -> dict[str, Array]:
        """The indices of the prompts of each source that has any."""
        members = {name: np.flatnonzero(self.codes == i) for i, name in enumerate(self.names)}
        return {name: indices for name, indices in members.items() if len(indices)}


@dataclass(eq=False)
class LazyPrompts(Sequence[Prompt]):
    """P prompts that may be created anew on each access."""

    hashes: PromptIndex  # of all prompts
    create: Callable[[Array], Iterable[Prompt]]  # the prompts at some indices
    sources: SourceIndex | None = None  # if the data has several
    has_images: bool = False  # whether a prompt of the data has any
    # If encoding has dropped prompts as too long, these are the hashes from before.
    hashes_as_loaded: PromptIndex | None = None

    def __len__(self) -> int:
        return len(self.hashes.ids)

    @overload
    def __getitem__(self, index: int) -> Prompt: ...
    @overload
    def __getitem__(self, index: slice) -> list[Prompt]: ...
    def __getitem__(self, index: int | slice) -> Prompt | list[Prompt]:
        if isinstance(index, slice):
            return [*self.create(np.arange(len(self))[index])]
        return [*self.create(np.array([range(len(self))[index]]))][0]

    def __iter__(self) -> Iterator[Prompt]:
        for start in range(0, len(self), CHUNK):
            yield from self[start : start + CHUNK]

    def subset(self, indices: Array) -> "LazyPrompts":
        sources = self.sources and self.sources.at(indices)
        hashes = self.hashes.at(indices)
        return LazyPrompts(hashes, lambda at: self.create(indices[at]), sources, self.has_images)


def as_lazy(prompts: Sequence[Prompt]) -> LazyPrompts:
    if isinstance(prompts, LazyPrompts):
        return prompts
    create = np.fromiter(prompts, object, len(prompts)).take
    sources = SourceIndex.from_names([prompt.source for prompt in prompts])
    return LazyPrompts(index_prompts(prompts), create, sources, has_images(prompts))


def has_images(prompts: Sequence[Prompt]) -> bool:
    """Whether any of some prompts has images; lazy ones are not created for it."""
    if isinstance(prompts, LazyPrompts):
        return prompts.has_images
    return any(prompt.images for prompt in prompts)


def find_prompts(prompts: LazyPrompts, ids: Sequence[str]) -> dict[str, Prompt]:
    """The prompts with these ids, by id; hardly any others are created.

    In a mixture an id is SOURCE/ID, where ID is hashed, and a repeat within an allocation is
    SOURCE/ID#2.
    """
    originals = {text: re.sub(r"#\d+$", "", text) for text in ids}
    hashed = {*ids, *originals.values()}
    hashed |= {text.partition("/")[2] for text in hashed}
    indices = np.isin(prompts.hashes.ids, np.array([*map(hash_id, hashed)], np.uint64)).nonzero()[0]
    by_id = {prompt.id: prompt for prompt in prompts.create(indices)} if len(indices) else {}
    repeats = {text: replace(by_id[x], id=text) for text, x in originals.items() if x in by_id}
    return repeats | {text: by_id[text] for text in ids if text in by_id}


# Hashes


def index_prompts(prompts: Sequence[Prompt]) -> PromptIndex:
    if isinstance(prompts, LazyPrompts):
        return prompts.hashes
    sizes = [len(prompt.token_ids) or count_bytes(prompt) for prompt in prompts]
    return PromptIndex(
        np.array([hash_id(prompt.id) for prompt in prompts], np.uint64),
        np.array([prompt.row_key for prompt in prompts], np.uint64),
        np.array([text_hash(prompt.answer) for prompt in prompts], np.uint64),
        np.array(sizes, np.int64),
        np.array([prompt.text_key for prompt in prompts], np.uint64),
    )


def count_bytes(prompt: Prompt) -> int:
    """The length of a prompt's text, with its system prompt, calls, thoughts, tools and images."""
    turns = prompt.turns or ()
    texts = [turn["content"] for turn in turns] if prompt.is_text and turns else [prompt.question]
    texts += [str(x) for turn in turns for key, x in turn.items() if key not in ("role", "content")]
    texts += map(str, prompt.template_arguments.values())
    num_images = len(prompt.images.files) if prompt.images else 0
    return sum(len(to_bytes(text)) for text in texts) + num_images * IMAGE_TOKENS


def default_id(row_key: int) -> str:
    """The id of a prompt for which the data has none."""
    return f"prompt-{row_key:016x}"


def hash_id(prompt_id: str) -> int:
    return int(prompt_id[7:], 16) if DEFAULT_ID.fullmatch(prompt_id) else text_hash(prompt_id)


def first_occurrences(hashes: Array) -> Array:
    """[P] index of the first element with the same hash."""
    _, first, inverse = np.unique(hashes, return_index=True, return_inverse=True)
    return np.asarray(first[inverse])


def digest(*parts: Array) -> str:
    """A digest of arrays in their order."""
    hasher = hashlib.blake2b(digest_size=16)
    for part in parts:
        hasher.update(np.ascontiguousarray(part).tobytes())
    return hasher.hexdigest()


def uniform(hashes: Array, seed: int) -> Array:
    """[P] numbers in [0, 1), each a function of its hash and the seed (SplitMix64)."""
    with np.errstate(over="ignore"):
        mixed = hashes + np.uint64(seed)
        for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
            mixed = (mixed ^ (mixed >> np.uint64(shift))) * np.uint64(factor)
    return ((mixed ^ (mixed >> np.uint64(31))) >> np.uint64(11)).astype(np.float64) / 2**53


# Comparisons


def drop_overlap(train: LazyPrompts, val: LazyPrompts, on_overlap: str = "warn") -> LazyPrompts:
    """The training prompts, without those of validation if `on_overlap` is "drop".

    Row keys are compared, not ids.

    Raises:
        UserError: a question is in both splits, and `on_overlap` is "error".
    """
    questions = train.hashes.questions
    shared = np.isin(questions, val.hashes.questions)  # [P] of training
    if not shared.any():
        return train
    first = train[int(shared.argmax())]
    message = (
        f"{len(np.unique(questions[shared]))} of {len(val)} validation prompts are also trained on"
        f" (such as {first.id!r})"
    )
    if on_overlap == "error":
        raise UserError(
            f"{message}. Remove them from one of the files, or set datamodule.on_overlap=drop."
        )
    if on_overlap == "drop":
        log.warning(f"{message}: {shared.sum()} training prompts dropped.")
        return train.subset(np.flatnonzero(~shared))
    log.warning(
        f"{message}: validation overestimates the accuracy. datamodule.on_overlap=drop removes them"
        " from training."
    )
    return train


def check_same_on_ranks(train: Sequence[Prompt], val: Sequence[Prompt]) -> None:
    """Raises a UserError on every rank unless all ranks have the same prompts; collective.

    A node may have an older copy of a file.
    """
    from rlzoo.utils.ranks import all_gather  # imports torch

    hashes = [part for prompts in (train, val) for part in index_prompts(prompts)[:3]]
    inputs = [prompt.input_key for prompts in (train, val) for prompt in prompts[:NUM_COMPARED]]
    digests = all_gather((digest(*hashes), inputs))
    if different := [rank for rank, value in enumerate(digests) if value != digests[0]]:
        raise UserError(
            f"Rank {different[0]} has other prompts than rank 0. Give all nodes the same data files"
            " and tokenizer."
        )


def hash_prompts(prompts: Sequence[Prompt]) -> dict[str, Any]:
    """Digests by which a resumed run recognizes its prompts, without creating all of them.

    Returns:
        `count`; digests of `ids`, of `texts` (row key and answer) and of the `tokens` (input key)
        of some prompts, all in order; and `set`, a digest of the ids in any order. `system_column`
        only if prompts have their system prompt from a column.
    """
    prompts = as_lazy(prompts)
    index = prompts.hashes
    count = len(prompts)
    sample = np.unique(np.linspace(0, count - 1, NUM_HASHED).astype(int)) if count else index.ids
    tokens = hashlib.blake2b(digest_size=16)
    sampled = prompts.create(sample)
    for prompt in sampled:
        tokens.update(prompt.input_key.to_bytes())
    notes = {"system_column": True} if any(map(uses_system_column, sampled)) else {}
    return notes | {
        "count": count,
        "ids": digest(index.ids),
        "texts": digest(index.questions, index.answers),
        "tokens": tokens.hexdigest(),
        "set": f"{int(np.bitwise_xor.reduce(index.ids)) if count else 0:016x}",
    }


def uses_system_column(prompt: Prompt) -> bool:
    has_system = prompt.turns is not None and prompt.turns[0]["role"] == "system"
    return has_system and any(name.lower() in SYSTEMS for name in prompt.row)


def prompt_changes(before: dict[str, Any], now: dict[str, Any], split: str) -> list[str]:
    """The difference between the `hash_prompts` of a checkpoint and of this run, if any."""
    names = {"count": "number", "set": "ids", "ids": "order", "texts": "texts", "tokens": "tokens"}
    changes = [name for key, name in names.items() if before[key] != now[key]]
    if not changes:
        return []
    change = f"the {split} prompts differ in their {changes[0]}"
    if "system_column" in now and "system_column" not in before:
        change += " (if the run did not read the column of system prompts: data.system_column=null)"
    return [change]


def check_changes(
    changes: Sequence[str], newest_parser: int = PARSER_VERSION, has_images: bool = False
) -> None:
    """Raises a UserError if the data are not those that a run began with.

    Args:
        newest_parser: the default of `data.parser_version` when the checkpoint was saved.
        has_images: whether the prompts have any, which an earlier version may have overlooked.
    """
    if not changes:
        return
    message = (
        f"The run cannot continue from its checkpoint: {'; '.join(changes)}. Use the data that it"
        " began with, or start a new run_dir from its weights: init_from=CHECKPOINT."
    )
    if has_images:
        message += " If it began without the images, set data.image_column=null."
    if newest_parser < PARSER_VERSION:
        message += (
            " If the data is the same, read it as the run's version of rlzoo did:"
            f" data.parser_version={newest_parser}."
        )
    raise UserError(message)
