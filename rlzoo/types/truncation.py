"""Top-k and top-p sampling, and the tokens that they leave to sample from.

In this file, truncation cuts the next-token distribution, not the length of a response.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor

# The name of the per-token score with the log of the probability that the sampling mask keeps.
LOG_KEPT_MASS = "log_kept_mass"
# Training with `top_p` alone also uses this top-k, which limits the size of the sampling masks.
IMPLIED_TOP_K = 512


class Truncation(NamedTuple):
    """The filters with which responses were sampled. Top-k applies first."""

    top_k: int  # 0 turns top-k filtering off.
    top_p: float  # 1 turns top-p filtering off.

    @classmethod
    def of(cls, top_k: int, top_p: float) -> Truncation | None:
        """Returns the filters, or None if both are off."""
        return cls(top_k, top_p) if top_k > 0 or top_p < 1 else None


class SamplingMask(NamedTuple):
    """The tokens that could have been sampled at each position (arXiv:2512.02556).

    A position with a count of 0 has no mask, and so keeps the full vocabulary.
    """

    ids: Tensor  # [n] int32, the token ids of all positions, in order
    counts: Tensor  # int32, the ids at each position: [L] for a response, [B, T] for a microbatch

    def cut(self, start: int, stop: int) -> SamplingMask:
        """Returns a response's mask at the positions from `start` up to `stop`."""
        first = int(self.counts[:start].sum())
        counts = self.counts[start:stop]
        return SamplingMask(self.ids[first : first + int(counts.sum())], counts)

    def at(self, is_wanted: Tensor) -> SamplingMask:
        """Returns the mask at the M positions where `is_wanted` is True, with [M] counts."""
        has_id = is_wanted.flatten().repeat_interleave(self.counts.flatten())
        return SamplingMask(self.ids[has_id], self.counts[is_wanted])

    def rows(self, lengths: Sequence[int]) -> list[SamplingMask]:
        """Splits a microbatch's mask into the masks of its responses, which have these lengths."""
        ids = self.ids.split(self.counts.sum(1).tolist())
        return [SamplingMask(ids[i], self.counts[i, :length]) for i, length in enumerate(lengths)]


def stack_masks(masks: Sequence[SamplingMask]) -> SamplingMask:
    """Joins the masks of B responses into the mask of their microbatch."""
    import torch
    from torch.nn.utils.rnn import pad_sequence

    counts = pad_sequence([mask.counts for mask in masks], batch_first=True)
    return SamplingMask(torch.cat([mask.ids for mask in masks]), counts)
