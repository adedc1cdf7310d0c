"""Finds reference answers that are probably accidents, such as a spreadsheet's `#DIV/0!`."""

import re
from collections.abc import Iterable
from enum import Enum, auto

import numpy as np

from rlzoo.data.lazy import Array
from rlzoo.rewards.math.references import is_placeholder
from rlzoo.types.prompts import text_hash

# A column is numeric if at least this share of its undamaged answers are numbers.
MIN_NUMBERS = 0.9
# Longer answers are not inspected.
MAX_CHARS = 40

_AMOUNT = r"[$€£]?\.?\d[\d.,/ ]*%?"
_NUMBER = re.compile(rf"[-+]?{_AMOUNT}(?: [a-z]+)?")
_DAMAGED = re.compile(
    # Accountants write -18 as (18) or 18-. A pair such as (1,2) does not match.
    rf"[$€£]?\((?!.*,(?!\d{{3}})) ?{_AMOUNT}\)|{_AMOUNT}[-−+?*]|(?:['=~<>]|--) ?{_AMOUNT}"
    # Spreadsheets turn fractions such as 3/4 into dates.
    r"|\d{4}-\d\d-\d\d[ T\d:]*|\d\d?-[A-Z][a-z]{2}|[A-Z][a-z]{2}-\d\d"
)


class Kind(Enum):
    """The kinds of reference answers other than numbers."""

    EMPTY = auto()
    PLACEHOLDER = auto()
    DAMAGED_NUMBER = auto()
    WORDS = auto()
    OTHER = auto()


def kind_of(answer: str) -> Kind | None:
    """Classifies a reference answer; returns None for a number."""
    if not answer:
        return Kind.EMPTY
    if len(answer) > MAX_CHARS:
        return Kind.OTHER
    if _NUMBER.fullmatch(answer):
        return None
    if is_placeholder(answer):
        return Kind.PLACEHOLDER
    if _DAMAGED.fullmatch(answer):
        return Kind.DAMAGED_NUMBER
    return Kind.OTHER if re.search(r"[\d\\]", answer) else Kind.WORDS


class AnswerKinds:
    """Collects the hashes of a table's reference answers by kind, as its rows are read."""

    def __init__(self) -> None:
        self.hashes = {kind: set[int]() for kind in Kind}

    def add(self, answers: Iterable[str]) -> None:
        for answer in answers:
            if kind := kind_of(answer):
                self.hashes[kind].add(text_hash(answer))

    def odd_mask(self, answers: Array, may_be_labels: bool) -> Array:
        """Marks placeholders and, in a numeric column, damaged numbers and words; [P] bool.

        Args:
            answers: [P] the hashes of the reference answers.
            may_be_labels: whether the user's own reward reads the answers. For that, a word such as
                "unknown" may be an answer.
        """
        masks = {kind: np.isin(answers, np.array([*self.hashes[kind]], np.uint64)) for kind in Kind}
        counts = {kind: int(mask.sum()) for kind, mask in masks.items()}
        num_numbers = len(answers) - sum(counts.values())
        num_undamaged = num_numbers + counts[Kind.WORDS] + counts[Kind.OTHER]
        if num_numbers and num_numbers >= MIN_NUMBERS * num_undamaged:
            return masks[Kind.PLACEHOLDER] | masks[Kind.DAMAGED_NUMBER] | masks[Kind.WORDS]
        return masks[Kind.PLACEHOLDER] & (not may_be_labels)
