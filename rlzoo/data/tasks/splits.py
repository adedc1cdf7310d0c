"""Divides generated questions into training, validation and test."""

import hashlib
from collections.abc import Callable, Iterator

from rlzoo.types import Prompt

# A question's hash puts it into one of 100 buckets. Each split owns a range of them.
SPLITS = {"train": range(0, 80), "val": range(80, 90), "test": range(90, 100)}
# A question generator counts as exhausted after this many duplicate questions in a row.
MAX_REPEATS = 500


def split_of(question: str) -> str:
    """Assigns a question to a split by its hash, so that it can never be in two splits."""
    bucket = int.from_bytes(hashlib.blake2b(question.encode(), digest_size=4).digest(), "big") % 100
    return next(name for name, buckets in SPLITS.items() if bucket in buckets)


def distinct_prompts(generate: Callable[[], Prompt], split: str) -> Iterator[Prompt]:
    """Yields a split's prompts from `generate`, without duplicates, until none is new."""
    row_keys = set[int]()
    repeats = 0
    while repeats <= MAX_REPEATS:
        prompt = generate()
        if prompt.row_key in row_keys:
            repeats += 1
        elif split_of(prompt.question) == split:
            row_keys.add(prompt.row_key)
            repeats = 0
            yield prompt
