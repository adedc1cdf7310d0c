"""Finds the responses that made a reward function fail, so that the others still get a score."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from rlzoo.rewards.base import Scores
from rlzoo.rewards.declaration import Declaration
from rlzoo.rewards.time_limits import CallTimeout, raising_signal
from rlzoo.utils.outages import is_outage

# For this long, a function that scores each response independently is also retried after an outage.
OUTAGE_SECONDS = 1.0


class RetryStopped(Exception):
    """Ends the search, since further calls would be too slow or say nothing about the responses."""


def is_service_outage(error: Exception) -> bool:
    return is_outage(error, lambda x: bool(raising_signal(x)))


@dataclass
class Retry:
    """Calls a reward function again on parts of a call that has failed.

    Responses are given as indices. A function that needs whole groups always gets a whole group.

    Args:
        call: returns the scores of some responses, or the error with which the function fails.
        seconds: the time after which no further call is made.
        started: the value of `time.monotonic` when the failed call began.

    Attributes:
        scored: the responses of each successful call, with their scores.
        errors: the latest error of each response that has no score.
        causes: the responses on which the function fails by themselves.
    """

    call: Callable[[Sequence[int]], Scores | Exception]
    declaration: Declaration
    seconds: float
    started: float
    scored: list[tuple[Sequence[int], Scores]] = field(default_factory=list)
    errors: dict[int, Exception] = field(default_factory=dict)
    causes: set[int] = field(default_factory=set)

    def search(self, groups: Sequence[Sequence[int]], error: Exception) -> None:
        """Scores as many responses as possible, after their call has failed with `error`."""
        if self.declaration.by_response:
            groups = [[i] for group in groups for i in group]
        with suppress(RetryStopped):
            self.note_failure([i for group in groups for i in group], error)
            self.split(groups)

    def split(self, groups: Sequence[Sequence[int]]) -> None:
        """Halves a failed call until the groups that fail are found."""
        if len(groups) == 1:
            self.search_group(groups[0])
            return
        middle = len(groups) // 2
        for half in (groups[:middle], groups[middle:]):
            if not self.score([i for group in half for i in group]):
                self.split(half)

    def search_group(self, group: Sequence[int]) -> None:
        """Tries each response of a failed group, and scores the group without those that fail."""
        if len(group) == 1:
            return
        others = [i for i in group if self.attempt([i] * len(group)) is not None]
        if others:
            # A function for another framework may cut its lists into groups of equal size.
            missing = 0 if self.declaration.takes_any_group_size else len(group) - len(others)
            self.score(others, [others[i % len(others)] for i in range(missing)])

    def score(self, indices: Sequence[int], padding: Sequence[int] = ()) -> bool:
        if (scores := self.attempt([*indices, *padding])) is None:
            return False
        self.scored.append((indices, first_scores(scores, len(indices))))
        for i in indices:
            del self.errors[i]
        return True

    def attempt(self, indices: Sequence[int]) -> Scores | None:
        if time.monotonic() - self.started > self.seconds:
            raise RetryStopped
        result = self.call(indices)
        if isinstance(result, Scores):
            return result
        self.note_failure(indices, result)
        return None

    def note_failure(self, indices: Sequence[int], error: Exception) -> None:
        self.errors.update(dict.fromkeys(indices, error))
        if len({*indices}) == 1:
            self.causes.add(indices[0])
        is_quick = self.declaration.by_response and time.monotonic() - self.started < OUTAGE_SECONDS
        if isinstance(error, CallTimeout) or (is_service_outage(error) and not is_quick):
            raise RetryStopped


def first_scores(scores: Scores, count: int) -> Scores:
    return scores._replace(
        rewards=scores.rewards[:count],
        verdicts=None if scores.verdicts is None else scores.verdicts[:count],
        answers=scores.answers[:count],
        parts={name: values[:count] for name, values in scores.parts.items()},
        logged_texts=scores.logged_texts[:count],
    )
