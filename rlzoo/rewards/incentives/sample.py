"""Samples few enough of a run's response groups that they can be analysed in seconds."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from rlzoo.types import Rollouts

# A sample has at most this many responses, and at most MAX_TOKENS tokens.
MAX_RESPONSES = 4096
MAX_TOKENS = 4_000_000
# Only this many responses of a group are used.
MAX_GROUP = 16
# The name that stands for the total reward in the analysis. It is used, for example, if the reward
# does not consist of separate reward functions.
WHOLE = "reward"
# A text's length is divided by this to estimate its token count. The value is deliberately high, to
# avoid overestimating the count.
CHARACTERS_PER_TOKEN = 8
END_TOKEN = re.compile(r"(<[|\uff5c][^<>]*[|\uff5c]>|</s>|<eos>|<end_of_turn>)\s*\Z")

Values = NDArray[np.float64]
Indices = NDArray[np.intp]


class Response(NamedTuple):
    """A response with its scores."""

    step: int  # the rollout step as in metrics.csv, counted from 1
    question: str
    text: str
    length: int  # generated tokens
    truncated: bool
    tool_calls: int
    # None if the reward gives only a score and does not grade responses as correct or wrong.
    correct: bool | None
    reward: float
    advantage: float
    # The unweighted score from each reward function; NaN if the function does not apply.
    parts: Mapping[str, float]
    turns: int = 1  # how often the policy was called in the episode


# Two or more responses that the policy sampled for the same prompt in one rollout step.
Group = Sequence[Response]


def without_end_token(text: str) -> str:
    return END_TOKEN.sub("", text)


def choose_groups(
    group_ids: NDArray[Any], sizes: NDArray[Any], is_counted: NDArray[np.bool_], share: float
) -> list[Indices]:
    """Picks evenly spaced groups of a rollout step, and returns their response indices.

    The choice reads no score and uses no random numbers.

    Args:
        group_ids, sizes: [N] the group and the number of tokens of each response.
        is_counted: [N] False for responses that are left out.
        share: the fraction of MAX_RESPONSES and MAX_TOKENS that this step may use. If a single
            group exceeds it, that group is cut, to no fewer than two responses.
    """
    counted = np.flatnonzero(is_counted)
    counted = counted[np.argsort(group_ids[counted], kind="stable")]
    _, starts = np.unique(group_ids[counted], return_index=True)
    groups = [rows[:MAX_GROUP] for rows in np.split(counted, starts[1:]) if len(rows) > 1]
    if not groups:
        return []
    rows = np.concatenate(groups)
    fitting = share * min(MAX_RESPONSES / len(rows), MAX_TOKENS / max(1, sizes[rows].sum()))
    count = min(int(fitting * len(groups)), len(groups))
    if not count:
        first = groups[0]
        return [first[: max(2, np.count_nonzero(sizes[first].cumsum() <= share * MAX_TOKENS))]]
    return [groups[i * len(groups) // count] for i in range(count)]


def has_failed(parts: Mapping[str, Any], count: int) -> NDArray[np.bool_]:
    """Returns an [N] mask of the responses on which a reward function failed.

    The scores of these responses are not informative.
    """
    flags = [np.asarray(values) == 1 for name, values in parts.items() if name.endswith("/failed")]
    return np.array([np.zeros(count, bool), *flags]).any(axis=0)  # type: ignore[return-value]


def sample_rollouts(
    rollouts: Rollouts, decode: Callable[[list[int]], Any], share: float
) -> list[Group]:
    """Returns a sample of the groups in `rollouts`; see `choose_groups`."""
    parts = {name: values.numpy() for name, values in rollouts.parts.items()}
    is_counted = ~rollouts.excluded.numpy() & ~has_failed(parts, len(rollouts))
    is_counted &= ~rollouts.is_added.numpy()
    is_counted &= np.array([x is None or not x.is_aborted for x in rollouts.episodes], bool)
    group_ids = rollouts.group_ids.numpy()
    advantages = rollouts.rewards if rollouts.advantages is None else rollouts.advantages
    lengths = rollouts.lengths
    correct = rollouts.correct
    judged = rollouts.judged

    def response(i: int) -> Response:
        episode = rollouts.episodes[i]
        return Response(
            step=rollouts.rollout_step + 1,
            question=rollouts.prompts[group_ids[i]].question,
            text=without_end_token(decode(rollouts.responses[i].tolist())),
            length=int(lengths[i]),
            truncated=bool(rollouts.truncated[i]),
            tool_calls=0 if episode is None else episode.calls,
            correct=bool(correct[i]) if judged[i] else None,
            reward=float(rollouts.rewards[i]),
            advantage=float(advantages[i]),
            parts={name: float(values[i]) for name, values in parts.items()},
            turns=len(rollouts.turns[i] or ()) or 1,
        )

    groups = choose_groups(group_ids, np.array(rollouts.sizes), is_counted, share)
    return [[response(i) for i in rows.tolist()] for rows in groups]


class Window:
    """Holds a run's latest response groups, up to MAX_RESPONSES and MAX_TOKENS in total."""

    def __init__(self) -> None:
        self.groups: deque[Group] = deque()
        self.num_responses = 0
        self.num_tokens = 0

    def extend(self, groups: Iterable[Group]) -> None:
        for group in groups:
            self.groups.append(group)
            self.num_responses += len(group)
            self.num_tokens += count_tokens(group)
        while self.num_responses > MAX_RESPONSES or self.num_tokens > MAX_TOKENS:
            oldest = self.groups.popleft()
            self.num_responses -= len(oldest)
            self.num_tokens -= count_tokens(oldest)


def count_tokens(group: Group) -> int:
    """Counts a group's tokens; those not generated, such as tool results, are estimated."""
    return sum(
        max(response.length, len(response.text) // CHARACTERS_PER_TOKEN) for response in group
    )
