"""Defines the mean of a set of scores, and a run's first, final and best validation score."""

import math
from collections.abc import Iterable
from statistics import fmean
from typing import Any, NamedTuple

# The user's agent program may return a reward directly. That reward is stored in a column of this
# name, next to the reward functions' columns, and has a weight of 1.
AGENT = "agent"
# The score of validation questions without a reference answer under `reward=majority_vote`.
VAL_AGREEMENT = "val/agreement"


def is_agent_column(name: str) -> bool:
    # In a mixture of data sets, the column is named SOURCE.agent.
    return name.rpartition(".")[2] == AGENT


def scored_mean(scores: Any, unscored: Any) -> float:
    """Returns the mean over the responses or questions that have a score, or NaN if none has.

    Args:
        scores: [N] float64, a tensor or an array.
        unscored: [N] bool, the entries to leave out. For a reward, these are the unverifiable
            responses. For an accuracy, they are only the responses left ungraded by a failure that
            the policy did not cause. Otherwise a policy could raise its accuracy with answers that
            exceed the verifier's limits.
    """
    scored = scores[~unscored]
    return float(scored.mean()) if len(scored) else math.nan


class ScoreHistory(NamedTuple):
    """The rollout step and the score of each validation of a run, in order.

    The validation at step 0 measures the untrained model. It never counts as the final or the best
    score, since the run neither trained nor saved those weights.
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
        """Returns the mean of the last `count` scores after step 0, or NaN if there is none."""
        return fmean(self.trained[-count:] or [math.nan])

    @property
    def best(self) -> float:
        """The highest score after step 0, or NaN if there is none.

        If this metric selects `best.ckpt`, it is the score of that checkpoint.
        """
        return max(self.trained, default=math.nan)


def score_history(steps: Iterable[float | None], scores: Iterable[float | None]) -> ScoreHistory:
    """Builds a `ScoreHistory` from steps and their scores, skipping non-finite scores."""
    history = ScoreHistory([], [])
    for step, score in zip(steps, scores, strict=False):
        if step is not None and score is not None and math.isfinite(score):
            history.steps.append(int(step))
            history.scores.append(float(score))
    return history
