"""Describes an episode's turns (the policy's answers) and the training sequences that they form.

An episode is one response. Its tokens hold all its sequences, one after the other:

    prompt  | response
    p p p p | a a r r b b | s s s c c
              ---     ---         ---
              Turn(0, 2)          Turn(9, 11, context=6)
                      Turn(4, 6)

The second call continues the first, so both belong to the sequence that follows the prompt. The
third read only `s s s`, such as a summary, and begins a sequence of its own.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from torch import Tensor


class Turn(NamedTuple):
    """One answer of the policy in an episode, located by token positions in the response.

    The call sampled `[start:stop]`. It read `[context:start]` and nothing else; with
    `context=None` it read the prompt and `[0:start]`. Turns with equal `context` form one sequence.
    """

    start: int
    stop: int
    context: int | None = None
    # The reward for this turn alone. It is normally included in the episode's reward. It is not if
    # the episode is aborted, or if the user's agent program returns a number as the reward.
    reward: float | None = None
    # The environment's state when the turn began.
    state: str | None = None


class Span(NamedTuple):
    """One training sequence of an episode, located by token positions in the response.

    It has `[context:start]` as its prompt, or the episode's prompt if `context` is None, and
    `[start:stop]` as its response.
    """

    context: int | None
    start: int
    stop: int


def sequence_spans(turns: Sequence[Turn] | None, size: int) -> tuple[Span, ...]:
    """Splits an episode's response of `size` tokens into its training sequences, in order.

    The result is () if all tokens simply continue the prompt.
    """
    # Turns whose input begins at the same position (`Turn.context`) form one sequence. This maps
    # that position to the `start` of the sequence's first turn.
    starts: dict[int, int] = {}
    for turn in turns or ():
        if turn.context is not None:
            starts.setdefault(turn.context, turn.start)
    if not starts:
        return ()
    contexts = sorted(starts)
    stops = [*contexts[1:], size]
    spans = [Span(x, starts[x], stop) for x, stop in zip(contexts, stops, strict=True)]
    return (Span(None, 0, contexts[0]), *spans) if contexts[0] else tuple(spans)


def turns_fit(turns: Sequence[Turn], generated: Sequence[bool]) -> bool:
    """Returns whether the turns are valid and cover each generated token exactly once.

    Each context must precede its turn, and each reward must be finite.

    Raises:
        TypeError: a position or a reward is no number.
    """
    sampled = sorted(i for turn in turns for i in range(turn.start, turn.stop))
    return (
        sampled == [i for i, is_generated in enumerate(generated) if is_generated]
        and all(turn.context is None or turn.context in range(turn.start) for turn in turns)
        and all(turn.reward is None or math.isfinite(turn.reward) for turn in turns)
    )


def turn_tokens(
    prompt_ids: Sequence[int], response_ids: Sequence[int] | Tensor, turn: Turn
) -> tuple[list[int], list[int]]:
    """Returns the token ids of a turn's input, and those that the policy generated in it."""
    part = response_ids[turn.context or 0 : turn.stop]
    ids: list[int] = part.tolist() if hasattr(part, "tolist") else [*part]
    if turn.context is None:
        ids = [*prompt_ids, *ids]
    num_read = len(ids) - (turn.stop - turn.start)
    return ids[:num_read], ids[num_read:]
