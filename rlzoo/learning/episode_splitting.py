"""Splits an episode that is too long for one microbatch into its separate training sequences."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from rlzoo.types import BatchRow, Rollouts, Span


class Piece(NamedTuple):
    """One training sequence of a multi-sequence episode, such as an agent program's."""

    rollout: int  # index of the episode's rollout
    span: Span
    tokens: int  # length of the sequence, prompt included


# A row of a microbatch: the index of a whole rollout, or one sequence of an episode.
Entry = int | Piece


class Cuts(NamedTuple):
    """Describes how the episodes of a rollout step can be split into sequences."""

    # Maps a rollout's index to its training sequences. Rollouts with a single sequence are left
    # out.
    pieces: Mapping[int, Sequence[Piece]] = {}
    # Whether the sequences of one episode may go into different microbatches.
    may_split: bool = True

    def is_oversized(self, rollout: int, budget: int, padded: bool) -> bool:
        """Returns whether a rollout has several sequences that together exceed `budget` tokens.

        If `padded` is True, the padding counts too.
        """
        tokens = [piece.tokens for piece in self.pieces.get(rollout, ())]
        return bool(tokens) and (len(tokens) * max(tokens) if padded else sum(tokens)) > budget

    def split(self, units: Iterable[Sequence[int]], budget: int, padded: bool) -> list[list[Entry]]:
        """Splits episodes that exceed `budget` tokens into their separate training sequences.

        Each item of `units` lists rollouts that must stay in one microbatch. If it holds a single
        episode that is too long, and `may_split` is True, the result has one list for each of the
        episode's sequences. All other items are unchanged.
        """
        split: list[list[Entry]] = []
        for unit in units:
            if self.may_split and len(unit) == 1 and self.is_oversized(unit[0], budget, padded):
                split += [[piece] for piece in self.pieces[unit[0]]]
            else:
                split.append([*unit])
        return split

    def lengths(self, entry: Entry, num_tokens: Sequence[int]) -> list[int]:
        """Returns the sequence lengths of a microbatch row (a rollout's index or a `Piece`).

        `num_tokens` has the length of each rollout.
        """
        if isinstance(entry, Piece):
            return [entry.tokens]
        return [piece.tokens for piece in self.pieces.get(entry, ())] or [num_tokens[entry]]


NO_CUTS = Cuts()


def cuts_of(rollouts: Rollouts, may_split: bool = True) -> Cuts:
    pieces = {i: pieces_of(rollouts, i) for i in range(len(rollouts))}
    return Cuts({i: each for i, each in pieces.items() if len(each) > 1}, may_split)


def pieces_of(rollouts: Rollouts, i: int) -> list[Piece]:
    """Returns one `Piece` for each sequence of rollout `i`."""
    if not (spans := rollouts.spans(i)):
        return []
    return [Piece(i, *pair) for pair in zip(spans, rollouts.sequence_lengths(i), strict=True)]


def rollout_of(entry: Entry) -> int:
    return entry.rollout if isinstance(entry, Piece) else entry


def cut_row(row: BatchRow, entry: Entry) -> BatchRow:
    """Cuts `row` down to one sequence if `entry` is a `Piece`; otherwise returns it whole."""
    return row.sequence(entry.span) if isinstance(entry, Piece) else row


def entry_rows(rollouts: Rollouts, entries: Sequence[Entry]) -> list[BatchRow]:
    """Builds a microbatch row for each entry: a whole rollout, or an episode's sequence."""
    indices = dict.fromkeys(map(rollout_of, entries))
    rows = dict(zip(indices, rollouts.rows(indices), strict=True))
    return [cut_row(rows[rollout_of(entry)], entry) for entry in entries]
