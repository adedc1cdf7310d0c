"""Detects test questions in the training data, by comparing question hashes ("keys").

`rlzoo study` (before it trains), a run with `eval=` and `rlzoo evaluate` all count the overlap with
these functions. The training data is the whole train split, including prompts that the run will not
reach or will drop as too long. So the count depends neither on the model nor on the length of the
run.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
import pyarrow

from rlzoo.data.lazy import Array, LazyPrompts, PromptIndex, index_prompts
from rlzoo.data.rollout_files import DETAILS, MEDIA, without_observation
from rlzoo.migration.results import earlier_question_keys
from rlzoo.types import Prompt
from rlzoo.types.prompts import row_key, text_key
from rlzoo.utils import parquet
from rlzoo.utils.atomic_files import atomic_write
from rlzoo.utils.own_files import reserve

QUESTION_KEYS = "question_keys.npy"
# XOR with this number marks the key of a text that matches only a self-contained question.
SHARED = np.uint64(0x9E3779B97F4A7C15)
# Matches a chat's system message at the start of `Prompt.question`.
SYSTEM_MESSAGE = re.compile(r"(?:system|developer): .*?\n\n(?=user: |assistant: )", re.DOTALL)


def shared_texts(index: PromptIndex) -> Array:
    """Returns the text keys that several distinct rows have.

    Such a text may be only an instruction, such as "Play the game", while the task is in another
    column or in the system prompt.
    """
    _, rows = np.unique(index.questions, return_index=True)
    texts, counts = np.unique(index.texts[rows], return_counts=True)
    return np.asarray(texts[counts > 1])


def is_self_contained(prompt: Prompt) -> bool:
    """Returns whether a prompt is only its question, without a system prompt or a game."""
    return not prompt.row_hash and prompt.question == prompt.bare_question


def keys_of_prompts(index: PromptIndex) -> Array:
    """Returns the training prompts' hashes, for comparison with test questions.

    A text that several rows share is stored with those rows' keys, and is marked with `SHARED`.
    """
    shared = shared_texts(index)
    is_shared = np.isin(index.texts, shared)
    keys = index.texts[~is_shared], index.questions[is_shared], shared ^ SHARED
    return np.unique(np.concatenate(keys))


def keys_of_split(train: LazyPrompts) -> Array:
    """Returns the hashes of a train split. They are the same before and after it is encoded."""
    return keys_of_prompts(train.hashes_as_loaded or train.hashes)


def keys_of_rollouts(paths: Iterable[Path]) -> Array:
    """Returns the hashes of the questions in rollout files, and skips unreadable files."""
    keys = set[int]()
    for path in paths:
        with suppress(OSError, ValueError, KeyError, TypeError, pyarrow.ArrowException):
            keys |= read_row_keys(path)
    return np.array(sorted(keys), np.uint64)


def read_row_keys(path: Path) -> set[int]:
    with parquet.open_file(path) as file:
        columns = [name for name in ("question", MEDIA, DETAILS) if name in file.schema_arrow.names]
        rows = file.read(columns).to_pylist()
    questions = {(row["question"], row.get(MEDIA) or "") for row in rows}
    # A question that comes with several observations is an instruction, such as "Play the game".
    details = {row["question"]: row.get(DETAILS) for row in rows}
    counts = Counter((without_observation(text, details[text]), media) for text, media in questions)
    questions |= {question for question, count in counts.items() if count == 1}
    # `Prompt.text_key` leaves out the system message, and the role of a single remaining message.
    for question, media_hash in [*questions]:
        if system := SYSTEM_MESSAGE.match(question):
            rest = question[system.end() :]
            questions |= {(rest, media_hash), (rest.removeprefix("user: "), media_hash)}
    return {text_key(question, media_hash) for question, media_hash in questions}


def is_trained_on(questions: Sequence[Prompt], keys: Array) -> Array:
    """Returns a [Q] bool mask: whether each test question's hash is in the training `keys`."""
    index = index_prompts(questions)
    matches = np.isin(index.texts, keys) | np.isin(index.questions, keys)
    is_alone = np.array([*map(is_self_contained, questions)], bool)
    matches |= is_alone & np.isin(index.texts ^ SHARED, keys)
    earlier = np.array(earlier_question_keys(questions, row_key), np.uint64)
    return np.asarray(matches | np.isin(earlier, keys))


def read_keys(run_dir: Path) -> Array | None:
    """Returns the question hashes stored in a run directory; None if missing or damaged."""
    with suppress(OSError, ValueError, EOFError), (run_dir / QUESTION_KEYS).open("rb") as file:
        keys = np.load(file, allow_pickle=False)
        if isinstance(keys, np.ndarray) and keys.dtype == np.uint64:
            return keys
    return None


def write_keys(run_dir: Path, keys: Array, continued: Path | None = None) -> None:
    """Stores a run's question hashes, so that a later evaluation needs no training data.

    Args:
        continued: the directory of the run that this run resumes, branches off from or takes its
            initial weights from. Its hashes are stored too.
    """
    if continued is not None and (earlier := read_keys(continued)) is not None:
        keys = np.union1d(keys, earlier)
    with atomic_write(reserve(run_dir, QUESTION_KEYS)) as path, path.open("wb") as file:
        np.save(file, keys)
