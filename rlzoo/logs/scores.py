"""The mean of scores, and what the first, the final and the best score of a run are."""

import math
from collections.abc import Iterable
from statistics import fmean
from typing import Any, NamedTuple

AGENT = "agent"  # the column of an agent's own reward, beside those of the parts; its weight is 1


def is_agent_column(name: str) -> bool:
    return name.rpartition(".")[2] == AGENT  # in a mixture, SOURCE.agent


def scored_mean(scores: Any, unscored: Any) -> float:
    """The mean over the responses or questions that have a score; NaN if none has.

    Args:
        scores: [N] float64, a tensor or an array.
        unscored: [N] bool. For a reward, the unverifiable responses. For an accuracy, only those
            that a failure of something else has left ungraded: a policy must not raise it with
            answers that exceed the verifier's limits.
    """
    scored = scores[~unscored]
    return float(scored.mean()) if len(scored) else math.nan


class ScoreHistory(NamedTuple):
    """The validations of a run, in order.

    Rollout step 0 validates the untrained model. Its score is neither final nor best, since the run
    has neither trained nor saved these weights.
    """

    steps: list[int]
    scores: list[float]

    @property
    def first(self) -> float:
        return self.scores[0]

    @property
    def trained(self) -> list[float]:
        return [score for step, score in zip(self.steps, self.scores, strict=True) if step > 0]

    def final(self, count: int = 1) -> float:
        """The last score, or the mean of up to `count` last ones; NaN if none follows training."""
        return fmean(self.trained[-count:] or [math.nan])

    @property
    def best(self) -> float:
        """The score of `best.ckpt` if this score chooses it; NaN if none follows training."""
        return max(self.trained, default=math.nan)


def score_history(steps: Iterable[float | None], scores: Iterable[float | None]) -> ScoreHistory:
    """The history in two columns of a table, without the rows that have no finite score."""
    history = ScoreHistory([], [])
    for step, score in zip(steps, scores, strict=False):
        if step is not None and score is not None and math.isfinite(score):
            history.steps.append(int(step))
            history.scores.append(float(score))
    return history
