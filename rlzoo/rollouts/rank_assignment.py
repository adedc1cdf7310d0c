"""Splits the generation of responses over ranks."""

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

from rlzoo.learning.microbatching import balance

# Large groups are split into slices (ranges of a prompt's responses), so that each rank gets about
# this many slices, or more. More slices balance the ranks better, but each slice prefills its
# prompt again.
RESPONSE_SLICES = 16
# A slice is a range of one prompt's responses. If it generates at least this many tokens per prompt
# token, prefilling the prompt again for it costs comparatively little.
LONG_SLICE = 20


class Slice(NamedTuple):
    """Responses `start` to `stop - 1` of one prompt, which one rank generates."""

    prompt: int  # index into the prompts of the request
    start: int
    stop: int


def share_whole_groups(
    prompt_tokens: Sequence[int],
    budgets: Sequence[int],
    response_tokens: float,
    num_ranks: int,
    rollout_step: int,
) -> list[list[Slice]]:
    """Assigns whole groups to ranks. Used when several rollout steps generate at once.

    Unlike `split_over_ranks`, it never splits a group. The assignment rotates from step to step, so
    that all ranks have work even if a step has fewer groups than there are ranks.
    """
    costs = [p + n * response_tokens for p, n in zip(prompt_tokens, budgets, strict=True)]
    shares = balance(costs, num_ranks)
    first = rollout_step * len(budgets)
    rotated = (shares[(rank - first) % num_ranks] for rank in range(num_ranks))
    return [[Slice(i, 0, budgets[i]) for i in sorted(share)] for share in rotated]


def split_over_ranks(
    prompt_tokens: Sequence[int],
    budgets: Sequence[int],
    response_tokens: float,
    num_ranks: int,
    splits_long_groups: bool = True,
) -> list[list[Slice]]:
    """Splits the responses of a request over ranks, balanced by expected tokens.

    A group larger than 1 / RESPONSE_SLICES of a rank's work is split, so that no single rank gets
    all responses of a prompt whose responses turn out long. Each slice prefills its prompt again,
    so a group with a long prompt may stay whole.

    Args:
        prompt_tokens: [P] tokens of each prompt.
        budgets: [P] responses of each prompt, >= 1.
        response_tokens: expected tokens of a response, > 0.
        num_ranks: the number of ranks, >= 1.
        splits_long_groups: also splits smaller groups, as long as a slice still generates, on
            average, LONG_SLICE times as many tokens as its prompt has.

    Returns:
        The slices of each rank, in order. A single rank has whole groups.
    """
    costs = [p + n * response_tokens for p, n in zip(prompt_tokens, budgets, strict=True)]
    largest = math.fsum(costs) / (num_ranks * RESPONSE_SLICES)
    slices = []
    for prompt, (cost, n) in enumerate(zip(costs, budgets, strict=True)):
        # Limit the number of slices that the group is split into, so that each slice generates at
        # least as many tokens as it prefills.
        most = int(n * response_tokens / max(1, prompt_tokens[prompt]))
        count = math.ceil(cost / largest)
        if splits_long_groups:
            count = max(count, most // LONG_SLICE)
        count = max(1, min(num_ranks, n, count, most))
        cuts = [n * k // count for k in range(count + 1)]
        slices += [Slice(prompt, *cut) for cut in itertools.pairwise(cuts)]
    sizes = [prompt_tokens[i] + (stop - start) * response_tokens for i, start, stop in slices]
    return [sorted(slices[k] for k in rank) for rank in balance(sizes, num_ranks)]
