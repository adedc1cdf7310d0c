"""Prompt sequences for large data sets, built on access and compared by hashes."""

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, overload

import numpy as np
from numpy.typing import NDArray

from rlzoo.errors import UserError
from rlzoo.types import Prompt
from rlzoo.types.prompts import text_hash, to_bytes

Array = NDArray[Any]

# Lazy prompts are created in chunks of this size.
CHUNK = 1024
# The usual names of a column that holds system prompts.
SYSTEMS = ("system", "system_prompt", "system_message", "system_instruction")
# Ranks compare the tokens of this many prompts per split, to detect differing tokenizers.
NUM_COMPARED = 16
# A checkpoint stores a hash of the tokens of this many sample prompts, so that a resume can detect
# changed tokenization.
NUM_HASHED = 64
# An upper bound on an image's token count. It is used until the image's prompt has been tokenized.
IMAGE_TOKENS = 2**20
DEFAULT_ID = re.compile("prompt-[0-9a-f]{16}")


class PromptIndex(NamedTuple):
    """The hashes and lengths of P prompts, used to compare prompts without loading them.

    They take 40 bytes per prompt.
    """

    ids: Array  # [P] uint64 hashes of the ids
    # [P] uint64 hashes that identify each prompt's data row (`Prompt.row_key`).
    questions: Array
    answers: Array  # [P] uint64 hashes of reference answers
    # [P] int64, an upper bound on each prompt's token count. Before tokenization, the bound is the
    # text's size in bytes (`count_bytes`). `encode_lazily` adds an estimate of the prompt
    # template's tokens.
    max_tokens: Array
    # [P] uint64 hashes of only the question and its images (`Prompt.text_key`).
    texts: Array

    def at(self, indices: Array | slice) -> PromptIndex:
        return PromptIndex(*(part[indices] for part in self))


class SourceIndex(NamedTuple):
    """Records which data set of a mixture each of P prompts comes from."""

    names: tuple[str, ...]
    # [P] int16, each prompt's data set, as an index into `names`.
    codes: Array

    @classmethod
    def from_names(cls, sources: Sequence[Any]) -> SourceIndex | None:
        """Builds the index from each prompt's data set name. Returns None if a name is missing."""
        codes = {name: i for i, name in enumerate(dict.fromkeys(sources))}
        if not codes or None in codes:
            return None
        return cls((*codes,), np.array([codes[name] for name in sources], np.int16))

    def at(self, indices: Array) -> SourceIndex:
        return self._replace(codes=self.codes[indices])

    def indices(self) -> dict[str, Array]:
        """Maps each data set's name to the indices of its prompts, and omits empty data sets."""
        members = {name: np.flatnonzero(self.codes == i) for i, name in enumerate(self.names)}
        return {name: indices for name, indices in members.items() if len(indices)}


@dataclass(eq=False)
class LazyPrompts(Sequence[Prompt]):
    """A sequence of P prompts that may be built on access, to save memory.

    `as_lazy` also uses this class to wrap prompts that are already in memory.
    """

    hashes: PromptIndex  # one entry per prompt
    create: Callable[[Array], Iterable[Prompt]]  # builds the prompts at the given indices
    # Says which data set each prompt comes from. None unless the data mixes several data sets.
    sources: SourceIndex | None = None
    has_images: bool = False  # whether any prompt of the data has an image
    # The hashes of all prompts, including those that tokenization dropped as too long. None if no
    # prompt was dropped.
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

    def subset(self, indices: Array) -> LazyPrompts:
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
    """Returns whether any prompt has images, without creating lazy prompts.

    For `LazyPrompts`, the answer may be about the whole data file, including its other splits.
    """
    if isinstance(prompts, LazyPrompts):
        return prompts.has_images
    return any(prompt.images for prompt in prompts)


def find_prompts(prompts: LazyPrompts, ids: Sequence[str]) -> dict[str, Prompt]:
    """Returns the prompts with the given ids, keyed by id, without building all the others.

    In a mixture an id is SOURCE/ID, and the index holds only the hash of ID. A prompt that is
    chosen twice in one allocation has the id SOURCE/ID#2 the second time.
    """
    originals = {text: re.sub(r"#\d+$", "", text) for text in ids}
    hashed = {*ids, *originals.values()}
    hashed |= {text.partition("/")[2] for text in hashed}
    indices = np.isin(prompts.hashes.ids, np.array([*map(hash_id, hashed)], np.uint64)).nonzero()[0]
    by_id = {prompt.id: prompt for prompt in prompts.create(indices)} if len(indices) else {}
    repeats = {text: replace(by_id[x], id=text) for text, x in originals.items() if x in by_id}
    return repeats | {text: by_id[text] for text in ids if text in by_id}


# Functions that hash prompts and their ids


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
    """Returns a prompt's size in bytes, as an upper bound on its number of tokens.

    This includes the row's system prompt, tool calls, reasoning and tool schemas, and IMAGE_TOKENS
    for each image. It does not include the text that the prompt template and the chat template add.
    """
    turns = prompt.turns or ()
    texts = [turn["content"] for turn in turns] if prompt.is_text and turns else [prompt.question]
    texts += [str(x) for turn in turns for key, x in turn.items() if key not in ("role", "content")]
    texts += map(str, prompt.template_arguments.values())
    num_images = len(prompt.images.files) if prompt.images else 0
    return sum(len(to_bytes(text)) for text in texts) + num_images * IMAGE_TOKENS


def default_id(row_key: int) -> str:
    """Returns the id for a prompt whose data has no id column."""
    return f"prompt-{row_key:016x}"


def hash_id(prompt_id: str) -> int:
    return int(prompt_id[7:], 16) if DEFAULT_ID.fullmatch(prompt_id) else text_hash(prompt_id)


def first_occurrences(hashes: Array) -> Array:
    """Returns, for each of P hashes, the index at which that hash first occurs."""
    _, first, inverse = np.unique(hashes, return_index=True, return_inverse=True)
    return np.asarray(first[inverse])


def digest(*parts: Array) -> str:
    """Returns a hex digest of the contents of the arrays, which depends on their order."""
    hasher = hashlib.blake2b(digest_size=16)
    for part in parts:
        hasher.update(np.ascontiguousarray(part).tobytes())
    return hasher.hexdigest()


def uniform(hashes: Array, seed: int) -> Array:
    """Maps each of P hashes to a pseudo-random number in [0, 1), using SplitMix64 and the seed."""
    with np.errstate(over="ignore"):
        mixed = hashes + np.uint64(seed)
        for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
            mixed = (mixed ^ (mixed >> np.uint64(shift))) * np.uint64(factor)
    return ((mixed ^ (mixed >> np.uint64(31))) >> np.uint64(11)).astype(np.float64) / 2**53


# Functions that compare prompts between ranks, and with a checkpoint


def check_same_on_ranks(train: Sequence[Prompt], val: Sequence[Prompt]) -> None:
    """Raises a UserError on every rank if the ranks' prompts differ. All ranks must call it.

    For example, one node may have an older copy of a file.
    """
    # Imported lazily, since `rlzoo.utils.ranks` loads torch.
    from rlzoo.utils.ranks import all_gather

    hashes = [part for prompts in (train, val) for part in index_prompts(prompts)[:3]]
    inputs = [prompt.input_key for prompts in (train, val) for prompt in prompts[:NUM_COMPARED]]
    digests = all_gather((digest(*hashes), inputs))
    if different := [rank for rank, value in enumerate(digests) if value != digests[0]]:
        raise UserError(
            f"Rank {different[0]} loaded different prompts from rank 0. Make sure that all nodes "
            "have the same data files and tokenizer."
        )


def hash_prompts(prompts: Sequence[Prompt]) -> dict[str, Any]:
    """Returns digests with which a resumed run checks that its prompts are unchanged.

    Only a sample of the prompts is created.

    Returns:
        A dict with the `count` of prompts and these digests: `ids`, `texts` (row keys and answers)
        and `tokens` (input keys of the sample), which depend on the order; and `set`, of the ids in
        any order. The key `system_column` is present only if prompts take their system prompt from
        a column.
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
    """Describes how two results of `hash_prompts` differ. The list is empty if they are equal."""
    names = {"count": "number", "set": "ids", "ids": "order", "texts": "texts", "tokens": "tokens"}
    changes = [name for key, name in names.items() if before[key] != now[key]]
    if not changes:
        return []
    change = f"the {split} prompts differ in their {changes[0]}"
    if "system_column" in now and "system_column" not in before:
        change += (
            " (if the original run didn't use the system prompt column, set "
            "data.system_column=null)"
        )
    return [change]


def check_changes(changes: Sequence[str], has_images: bool = False) -> None:
    """Raises a UserError if the data of a resumed run has changed, as listed in `changes`.

    Args:
        has_images: whether the prompts have images, which the original run may have ignored.
    """
    if not changes:
        return
    message = (
        f"Can't resume from the checkpoint: {'; '.join(changes)}. Use the original data, or start "
        "a new run_dir from the saved weights with init_from=CHECKPOINT."
    )
    if has_images:
        message += " If the original run didn't use the images, set data.image_column=null."
    raise UserError(message)
