"""The experts that an engine chose in a mixture of experts, for `algo.routing_replay`.

The routes of some tokens are a tensor [tokens, layers, k] with the k experts of each token in each
decoder layer. A layer without a router has no meaningful values.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor


class Routes(NamedTuple):
    """The routes of a prompt and of one response to it."""

    prompt: Tensor  # [P, layers, k]
    # [L, layers, k]. The last token has no meaningful values, since no pass of the engine reads it.
    response: Tensor


def agreeing_tokens(first: Routes | None, second: Routes | None, prompt_length: int) -> int:
    """Counts the leading tokens of a prompt that have the same routes in two of its responses.

    An engine may compute a prompt, or its end, once for each response, and round differently.
    """
    if first is None or second is None:
        return prompt_length if first is second else 0
    differing = (first.prompt != second.prompt).flatten(1).any(1).nonzero()
    return int(differing[0]) if len(differing) else prompt_length
