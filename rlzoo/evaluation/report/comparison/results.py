"""What is compared: the result of each run, and the user's choices."""

import math
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rlzoo.logs.scores import ScoreHistory, score_history
from rlzoo.logs.warning_files import LoggedWarning
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import AtLeast1

Cost = Literal["rollout_step", "responses", "tokens", "updates", "seconds", "decoding_steps"]
COST_NAMES = {  # by column of a curve
    "rollout_step": "rollout steps",
    "responses": "responses",
    "tokens": "tokens",
    "updates": "updates",
    "seconds": "seconds",
    "decoding_steps": "decoding steps",
}
KINDS = ("avg", "pass", "reward")  # of scores: avg@k and pass@k in [0, 1], and the mean reward

Labels = tuple[str, ...]  # the name of a variant on each axis


def score_column(kind: str, k: int | None) -> str:
    """Such as `avg_at_8`; None stands for several values of k."""
    return kind if kind == "reward" else f"{kind}_at_{k or 'k'}"


@checked
@dataclass
class Design:
    """The choices that a comparison depends on.

    Args:
        axes: what the labels of a variant stand for. Variants that differ only on the last axis
            form a cell.
        reference: the label on the last axis with which each cell is compared; None: the first.
        against: the cost; None: responses, or updates if none were generated.
        final_validations: see `ScoreHistory.final`.
        title: of the figure.
    """

    axes: list[str]
    reference: str | None = None
    against: Cost | None = None
    final_validations: AtLeast1 = 1
    title: str | None = None

    def column(self, name: str) -> str:
        """The column of a measured value in a table, in which an axis may have taken its name."""
        return f"run/{name}" if name in self.axes else name


class Benchmark(NamedTuple):
    """The scores of one model on a suite, by kind."""

    k: int
    means: dict[str, float]
    by_question: dict[str, dict[str, float]]  # empty if only the means were stored


@dataclass
class Result:
    """A run, an evaluation, or a run with the evaluation of its policy."""

    labels: Labels
    seed: int | None  # of the training; None for a model that has no other seeds
    curve: dict[str, list[float]] = field(default_factory=dict)  # costs and scores of validations
    totals: dict[str, float] = field(default_factory=dict)  # costs and drift of the whole run
    benchmarks: dict[str, Benchmark] = field(default_factory=dict)
    has_ended: bool = True
    # What the responses of each benchmark depend on besides the model, as far as that is stored
    conditions: dict[str, dict[str, Any]] = field(default_factory=dict)
    questions: dict[str, dict[str, int]] = field(default_factory=dict)  # see `read_questions`
    # These are what the training has logged, and what the evaluation of its policy has.
    warnings: list[LoggedWarning] = field(default_factory=list)
    evaluation_warnings: list[LoggedWarning] = field(default_factory=list)
    # A result that was read from a study's CSV files has no run directory.
    run_dir: Path | None = None

    @property
    def k(self) -> int | None:
        """Of the validation; None if it has no accuracy."""
        ks = (name.removeprefix("avg_at_") for name in self.curve if name.startswith("avg_at_"))
        return next(map(int, ks), None)

    def values(self, column: str) -> list[float]:
        """A value for each validation; NaN where it is unknown."""
        return self.curve.get(column, [math.nan] * len(self.curve.get("rollout_step", ())))

    def history(self, kind: str) -> ScoreHistory:
        return score_history(self.values("rollout_step"), self.values(score_column(kind, self.k)))
