"""Searches all phrases in a set of responses for those that are correlated with a score."""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rlzoo.rewards.incentives.behaviours import Behaviour, quote
from rlzoo.rewards.incentives.sample import Indices, Values
from rlzoo.rewards.incentives.statistics import Grouping

# The longest phrase, in words. The beginning and the end of a response each count as a word.
MAX_WORDS = 4
# A phrase is tested only if at least this many responses contain it.
MIN_RESPONSES = 4
# `PhraseTable` ranks phrases by their correlation with the scores: once by presence and once by
# count. It returns this many phrases from both the top and the bottom of each ranking.
NUM_BEST = 6
# Phrases are counted in blocks of this many responses.
BLOCK = 64
# Matches a word, a LaTeX command, a number, a single other character or a line break.
WORD = re.compile(r"\\?[^\W\d_]+|\d+|\S|\n")
NUMBER = re.compile(r"\d+")
# A pseudo-word that marks the beginning and the end of a response.
EDGE = ""
# A 64-bit key packs a (phrase, response) pair. This many low bits hold the response's index, and
# the rest hold the phrase's hash.
RESPONSE_BITS = np.uint64(16)
# The multiplier of the hash function. It is odd, and its bits are well mixed.
MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)

Keys = NDArray[np.uint64]
Unit = Literal["word", "number", "character"]


class Counts(NamedTuple):
    """A sparse table of how often K phrases occur in N responses.

    It has E entries, which are sorted by phrase.
    """

    hashes: Keys  # [K] the hash of each phrase
    # [E] for each entry, the index of its phrase in `hashes`
    phrases: Indices
    # [E] for each entry, the index of its response
    responses: Indices
    counts: NDArray[np.float32]  # [E]


def split(text: str, unit: Unit) -> Sequence[str]:
    """Splits a text into words, numbers or characters.

    Words are in lower case, and all numbers count as the same word.
    """
    if unit == "word":
        return [EDGE, *WORD.findall(NUMBER.sub("0", text).lower()), EDGE]
    return NUMBER.findall(text) if unit == "number" else text


def encode(texts: Sequence[str], unit: Unit) -> list[Keys]:
    """Splits each text into words, numbers or characters, and returns their integer ids."""
    if unit == "character":
        encoded = (text.encode("utf-32-le", "surrogatepass") for text in texts)
        return [np.frombuffer(codes, np.uint32).astype(np.uint64) for codes in encoded]
    vocabulary = defaultdict[str, int](count(1).__next__)
    return [np.fromiter(map(vocabulary.__getitem__, split(x, unit)), np.uint64) for x in texts]


def phrase_hashes(units: Keys, size: int) -> Keys:
    """Returns a hash for each sequence of `size` consecutive ids in `units`."""
    num_phrases = max(0, len(units) - size + 1)
    hashes = np.zeros(num_phrases, np.uint64)
    for offset in range(size):
        hashes = (hashes + units[offset : offset + num_phrases]) * MULTIPLIER
        hashes ^= hashes >> np.uint64(32)
    return hashes >> RESPONSE_BITS


def count_block(units: Sequence[Keys], size: int, first: int) -> tuple[Keys, Indices]:
    """Counts the phrases in each response of one block, `units[first : first + BLOCK]`."""
    block = units[first : first + BLOCK]
    owners = np.repeat(np.arange(first, first + len(block), dtype=np.uint64), [*map(len, block)])
    hashes = phrase_hashes(np.concatenate(block), size)
    starts = owners[: len(hashes)]
    # Drop phrases that span two responses.
    is_within = starts == owners[size - 1 :]
    return np.unique((hashes << RESPONSE_BITS | starts)[is_within], return_counts=True)


def count_phrases(units: Sequence[Keys], size: int) -> Counts:
    """Counts the n-grams of length `size` that occur in at least MIN_RESPONSES responses."""
    blocks = [count_block(units, size, first) for first in range(0, len(units), BLOCK)]
    keys = np.concatenate([block_keys for block_keys, _ in blocks])
    order = np.argsort(keys)
    hashes, num_responses = np.unique(keys >> RESPONSE_BITS, return_counts=True)
    is_common = num_responses >= MIN_RESPONSES
    order = order[np.repeat(is_common, num_responses)]
    return Counts(
        hashes[is_common],
        np.repeat(np.arange(is_common.sum()), num_responses[is_common]),
        (keys[order] % (np.uint64(1) << RESPONSE_BITS)).astype(np.intp),
        np.concatenate([counts for _, counts in blocks])[order].astype(np.float32),
    )


class PhraseTable:
    """Counts how often each phrase of a given length occurs in each response.

    Each phrase gives two behaviours: whether it occurs, and how often.
    """

    def __init__(
        self, texts: Sequence[str], units: Sequence[Keys], unit: Unit, size: int, grouping: Grouping
    ) -> None:
        self.texts = texts
        self.units = units
        self.unit = unit
        self.size = size
        self.table = count_phrases(units, size)
        self.norms = {x: self.centred_norms(self.entries(x), grouping) for x in (False, True)}

    def entries(self, is_count: bool) -> NDArray[np.float32]:
        return self.table.counts if is_count else np.ones_like(self.table.counts)

    def phrase_sums(self, phrases: Indices, values: NDArray[np.floating]) -> Values:
        return np.bincount(phrases, values, len(self.table.hashes)).astype(float)

    def centred_norms(self, entries: NDArray[np.float32], grouping: Grouping) -> Values:
        """Returns the norm of each phrase's `entries` after subtracting the group means, [K].

        `entries` holds either the counts, or 1 for each response that contains the phrase.
        """
        phrases = self.table.phrases
        groups = grouping.ids[self.table.responses]
        starts = np.flatnonzero(np.diff(phrases * len(grouping.sizes) + groups, prepend=-1))
        group_sums = np.add.reduceat(entries.astype(float), starts)
        of_means = self.phrase_sums(phrases[starts], group_sums**2 / grouping.sizes[groups[starts]])
        squares = self.phrase_sums(phrases, entries.astype(float) ** 2) - of_means
        # If a phrase's count never varies within a group, its sum of squares is just rounding
        # error. Set it to 0.
        squares[squares < 1e-6] = 0.0
        return np.sqrt(squares)

    def best(self, scores: Values) -> Iterator[Behaviour]:
        """Yields the phrases with the most positive and most negative correlation to `scores`.

        `scores` has one value per response.

        The scores must be centred within their groups.
        """
        for is_count, norms in self.norms.items():
            products = self.entries(is_count) * scores[self.table.responses]
            varying = np.flatnonzero(norms)
            slopes = self.phrase_sums(self.table.phrases, products)[varying] / norms[varying]
            order = varying[np.argsort(-slopes.round(9), kind="stable")].tolist()
            for phrase in dict.fromkeys(order[:NUM_BEST] + order[-NUM_BEST:]):
                yield self.behaviour(phrase, is_count)

    def behaviour(self, phrase: int, is_count: bool) -> Behaviour:
        start, stop = np.searchsorted(self.table.phrases, [phrase, phrase + 1])
        responses = self.table.responses[start:stop]
        values = np.zeros(len(self.texts))
        values[responses] = self.table.counts[start:stop] if is_count else 1
        verb, name = self.describe(phrase, responses[0])
        if is_count and values.max() > 1:
            more = f"contain {name} more often"
            return Behaviour("contain", more, f"contain {name} less often", values, "times")
        return Behaviour(verb, f"{verb} {name}", f"do not {verb} {name}", values)

    def describe(self, phrase: int, response: int) -> tuple[str, str]:
        """Returns a verb and a quoted phrase for a report, such as "begin with" and "`So`".

        The phrase is spelled as in the response with index `response`.
        """
        hashes = phrase_hashes(self.units[response], self.size)
        position = int(np.argmax(hashes == self.table.hashes[phrase]))
        text = self.texts[response]
        if self.unit != "word":
            return "contain", f"the {self.unit} {quote(split(text, self.unit)[position])}"
        text = NUMBER.sub("0", text)
        # If lower-casing changes the length, positions in the lower-case text do not fit the
        # original.
        if len(text.lower()) != len(text):
            text = text.lower()
        spans = [match.span() for match in WORD.finditer(text.lower())]
        begins = position == 0
        ends = position + self.size == len(spans) + 2
        spans = spans[max(0, position - 1) : position + self.size - 1]
        words = text[spans[0][0] : spans[-1][1]] if spans else ""
        verb = ("contain", "end with", "begin with", "consist of")[2 * begins + ends]
        note = " (N is any number)" if "0" in words else ""
        return verb, quote(words.replace("0", "N")) + note


class Phrases:
    """Counts all numbers, characters and phrases of up to MAX_WORDS words in some responses.

    Attributes:
        num_tried: the number of these behaviours that vary within a group, and so are tested.
    """

    def __init__(self, texts: Sequence[str], grouping: Grouping) -> None:
        sizes: dict[Unit, int] = {"word": MAX_WORDS, "number": 1, "character": 1}
        self.tables: list[PhraseTable] = []
        for unit, largest in sizes.items():
            units = encode(texts, unit)
            for size in range(1, largest + 1):
                self.tables.append(PhraseTable(texts, units, unit, size, grouping))
        norms = (norms for table in self.tables for norms in table.norms.values())
        self.num_tried = sum(map(np.count_nonzero, norms))

    def best(self, scores: Values) -> Iterator[Behaviour]:
        """Yields the phrases that correlate most with the group-centred `scores`, [N].

        Phrases of fewer words come first. Single numbers and characters come last.
        """
        for table in self.tables:
            yield from table.best(scores)
