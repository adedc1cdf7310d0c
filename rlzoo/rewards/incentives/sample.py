"""A sample of a run's groups, of a size that can be analysed in seconds."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from rlzoo.types import Rollouts

MAX_RESPONSES = 4096  # of a sample
MAX_TOKENS = 4_000_000
MAX_GROUP = 16  # responses of a larger group are left out
WHOLE = "reward"  # the name of a reward that has no parts
CHARACTERS_PER_TOKEN = 8  # an upper estimate
END_TOKEN = re.compile(r"(<[|\uff5c][^<>]*[|\uff5c]>|</s>|<eos>|<end_of_turn>)\s*\Z")

Values = NDArray[np.float64]
Indices = NDArray[np.intp]


class Response(NamedTuple):
    """A response with its scores."""

    step: int  # as in metrics.csv, from 1
    question: str
    text: str
    length: int  # generated tokens
    truncated: bool
    tool_calls: int
    correct: bool | None  # None if the reward is only a number
    reward: float
    advantage: float
    parts: Mapping[str, float]  # unweighted; NaN where a part does not apply
    turns: int = 1  # calls of the policy


Group = Sequence[Response]  # at least two own responses to a prompt, of one rollout step


def without_end_token(text: str) -> str:
    return END_TOKEN.sub("", text)


def choose_groups(
    group_ids: NDArray[Any], sizes: NDArray[Any], is_counted: NDArray[np.bool_], share: float
) -> list[Indices]:
    """The responses of some groups of a rollout step, spread evenly over it.

    The choice reads no score and uses no random numbers.

    Args:
        group_ids, sizes: [N] group and tokens of each response.
        is_counted: [N] False for responses that are left out.
        share: of the limits of a sample that the step may use. If one group exceeds it, that
            group is cut, to no fewer than two responses.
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
    """[N] whether a part has failed on a response, so that its score says nothing of the text."""
    flags = [np.asarray(values) == 1 for name, values in parts.items() if name.endswith("/failed")]
    return np.array([np.zeros(count, bool), *flags]).any(axis=0)  # type: ignore[return-value]


def sample_rollouts(
    rollouts: Rollouts, decode: Callable[[list[int]], Any], share: float
) -> list[Group]:
    """Some groups of a rollout step; see `choose_groups`."""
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
    """The latest groups of a run, within the limits of a sample."""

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
    """Tokens of a group, with an estimate of those that the policy has only read."""
    return sum(
        max(response.length, len(response.text) // CHARACTERS_PER_TOKEN) for response in group
    )
