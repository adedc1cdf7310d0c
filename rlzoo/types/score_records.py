"""The data needed to recompute a group's rewards later, on any rank, kept per response."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class ScoreRecord(NamedTuple):
    """A response's text, and its scores from reward functions that score single responses.

    A group can then be scored again when it grows, without calling those functions again. The
    record has only types that a checkpoint can hold.
    """

    text: str = ""
    # For a response with tools, the chat messages that follow the prompt.
    messages: list[dict[str, Any]] | None = None
    # For a response with tools, the decoded tokens that follow the prompt. None for the episode of
    # a user's agent program.
    transcript: str | None = None
    # Maps each reward function's column name to its unweighted score. NaN means no score.
    scores: Mapping[str, float] = {}
    # Whether the response is correct, wrong or unverifiable, as a value of
    # `rlzoo.rewards.base.Verdict`.
    verdict: int = 0
    # Which reward function marked the response as correct or wrong. The value is an index into the
    # reward functions that can judge correctness. It is infinite if none of them decided, and
    # `BY_AGENT` if the reward comes only from the user's agent program.
    decider: float = float("inf")
    # False if the reward gives only a score, and does not mark the response as correct or wrong.
    is_judged: bool = True
    answer: str | None = None
    # Whether the response is excluded from training even if it is correct, as when a judge gave no
    # score or a reward service was down.
    is_excluded: bool = False
    # Whether the episode failed, in which case the response has no reward.
    has_failed_episode: bool = False
    # The size of the response's group when it was last scored; 0 if it has not been scored yet.
    group_size: int = 0
    # The group-level reward functions that failed on the response when its group was last scored.
    failed_parts: Sequence[str] = ()
    # The named texts that the reward functions have logged for the response, if any.
    logged_texts: Mapping[str, str] | None = None
