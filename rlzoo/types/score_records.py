"""What rewards that compare responses need of each response, on any rank and in later steps."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class ScoreRecord(NamedTuple):
    """A response as rewards read it, with its scores from the parts that score it alone.

    With it, a group can be scored again when it grows, without another call of those parts. It has
    only types that a checkpoint may hold.
    """

    text: str = ""
    messages: list[dict[str, Any]] | None = None  # with tools, what follows the prompt
    transcript: str | None = None  # the same as text
    scores: Mapping[str, float] = {}  # by column, unweighted; NaN without a score
    verdict: int = 0  # a value of `rlzoo.rewards.base.Verdict`
    decider: float = float("inf")  # index among the deciding parts of the one that gave the verdict
    is_judged: bool = True  # see `Rollouts.judged`
    answer: str | None = None
    is_excluded: bool = False  # by a part, whatever the verdict is
    has_failed_episode: bool = False  # it then has no reward
    group_size: int = 0  # responses of its group when the group was last scored; 0: not yet
    failed_parts: Sequence[str] = ()  # that failed on it then
