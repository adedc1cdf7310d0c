"""Pieces of episodes: an episode that exceeds a microbatch passes one sequence at a time."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from rlzoo.types import BatchRow, Rollouts, Span


class Piece(NamedTuple):
    """One sequence of an episode."""

    rollout: int  # index
    span: Span
    tokens: int  # prompt included


Entry = int | Piece  # a row of a microbatch: the index of a whole rollout, or a piece of one


class Cuts(NamedTuple):
    """Where the episodes of a rollout step can be cut."""

    pieces: Mapping[int, Sequence[Piece]] = {}  # of each rollout that has several sequences
    may_split: bool = True  # whether the pieces of one may be in different microbatches

    def is_oversized(self, rollout: int, budget: int, padded: bool) -> bool:
        """Whether it has several sequences, and more tokens in a pass than `budget`."""
        tokens = [piece.tokens for piece in self.pieces.get(rollout, ())]
        return bool(tokens) and (len(tokens) * max(tokens) if padded else sum(tokens)) > budget

    def split(self, units: Iterable[Sequence[int]], budget: int, padded: bool) -> list[list[Entry]]:
        """The units, with a unit for each piece in the place of a single oversized episode."""
        split: list[list[Entry]] = []
        for unit in units:
            if self.may_split and len(unit) == 1 and self.is_oversized(unit[0], budget, padded):
                split += [[piece] for piece in self.pieces[unit[0]]]
            else:
                split.append([*unit])
        return split

    def lengths(self, entry: Entry, num_tokens: Sequence[int]) -> list[int]:
        """Tokens of each sequence of an entry; `num_tokens` has those of each rollout."""
        if isinstance(entry, Piece):
            return [entry.tokens]
        return [piece.tokens for piece in self.pieces.get(entry, ())] or [num_tokens[entry]]


NO_CUTS = Cuts()


def cuts_of(rollouts: Rollouts, may_split: bool = True) -> Cuts:
    pieces = {i: pieces_of(rollouts, i) for i in range(len(rollouts))}
    return Cuts({i: each for i, each in pieces.items() if len(each) > 1}, may_split)


def pieces_of(rollouts: Rollouts, i: int) -> list[Piece]:
    """A piece for each of `rollouts.spans(i)`."""
    if not (spans := rollouts.spans(i)):
        return []
    return [Piece(i, *pair) for pair in zip(spans, rollouts.sequence_lengths(i), strict=True)]


def rollout_of(entry: Entry) -> int:
    return entry.rollout if isinstance(entry, Piece) else entry


def cut_row(row: BatchRow, entry: Entry) -> BatchRow:
    """What an entry has of the row of its rollout."""
    return row.sequence(entry.span) if isinstance(entry, Piece) else row


def entry_rows(rollouts: Rollouts, entries: Sequence[Entry]) -> list[BatchRow]:
    """`Rollouts.rows` of a microbatch that may have pieces."""
    indices = dict.fromkeys(map(rollout_of, entries))
    rows = dict(zip(indices, rollouts.rows(indices), strict=True))
    return [cut_row(rows[rollout_of(entry)], entry) for entry in entries]
