"""The inputs of a comparison: the result of each run, and the user's options."""

import math
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rlzoo.logs.scores import ScoreHistory, score_history
from rlzoo.logs.warning_files import LoggedWarning
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import AtLeast1

Cost = Literal["rollout_step", "responses", "tokens", "updates", "seconds", "decoding_steps"]
# Maps each measure of training cost, which can be a learning curve's x-axis, to its label.
COST_NAMES = {
    "rollout_step": "rollout steps",
    "responses": "responses",
    "tokens": "tokens",
    "updates": "updates",
    "seconds": "seconds",
    "decoding_steps": "decoding steps",
}
# The kinds of scores: avg@k and pass@k, both in [0, 1], and the mean reward.
KINDS = ("avg", "pass", "reward")

# A variant's name, as one label for each factor that the comparison varies, such as algorithm and
# sampler; see `Design.axes`.
Labels = tuple[str, ...]


def score_column(kind: str, k: int | None) -> str:
    """Returns a score's column name, such as `avg_at_8`, or `avg_at_k` if `k` is None.

    None means that k varies.
    """
    return kind if kind == "reward" else f"{kind}_at_{k or 'k'}"


@checked
@dataclass
class Design:
    """The user's options for a comparison.

    Args:
        axes: the dimensions in which variants differ, such as model and algorithm. A variant has
            one label for each. Variants that differ only on the last axis form a cell.
        reference: the label, on the last axis, of the baseline within each cell. None chooses the
            first variant.
        against: the cost against which scores are compared. None chooses responses, or updates if
            no responses were generated.
        final_validations: how many of a run's last validations are averaged for its final score;
            see `ScoreHistory.final`.
        title: the figure's title.
    """

    axes: list[str]
    reference: str | None = None
    against: Cost | None = None
    final_validations: AtLeast1 = 1
    title: str | None = None

    def column(self, name: str) -> str:
        """Returns the column name for a value in the results table.

        The name gets the prefix `run/` if one of the compared factors (`axes`) has the same name.
        """
        return f"run/{name}" if name in self.axes else name


class Benchmark(NamedTuple):
    """The scores of one model on a benchmark, keyed by the kind of score (see `KINDS`).

    If some responses have no score, the further key `unscored` holds their share.
    """

    k: int
    means: dict[str, float]
    # maps each kind of score to {question id: score}; empty if only the means were stored
    by_question: dict[str, dict[str, float]]
    trained: frozenset[str] = frozenset()  # the ids of the questions in the model's training data


@dataclass
class Result:
    """The scores and costs of one training run or one evaluation.

    A run and the evaluation of its policy can share one `Result`.
    """

    labels: Labels
    # The training seed, or None if it is unknown, as for the untrained model. `number_seeds` may
    # replace it with 0, 1, ...
    seed: int | None
    # Maps each cost and score column to its values, one for each validation.
    curve: dict[str, list[float]] = field(default_factory=dict)
    # The run's total costs, plus the final policy's entropy and its KL divergence from the initial
    # policy if these two were measured.
    totals: dict[str, float] = field(default_factory=dict)
    benchmarks: dict[str, Benchmark] = field(default_factory=dict)
    has_ended: bool = True
    # For each benchmark, the settings under which its responses were generated and scored, as far
    # as they are stored.
    conditions: dict[str, dict[str, Any]] = field(default_factory=dict)
    # For each benchmark, a checksum of every question; see `read_questions`.
    questions: dict[str, dict[str, int]] = field(default_factory=dict)
    # The warnings that were logged during training, and during the evaluation of the policy.
    warnings: list[LoggedWarning] = field(default_factory=list)
    evaluation_warnings: list[LoggedWarning] = field(default_factory=list)
    # A result that was read from a study's CSV files has no run directory.
    run_dir: Path | None = None
    # The benchmark scores of the model with which the run began. Only a study measures them.
    initial: dict[str, Benchmark] = field(default_factory=dict)

    @property
    def k(self) -> int | None:
        """The k of the validation's avg@k, or None if the validation has no accuracy."""
        ks = (name.removeprefix("avg_at_") for name in self.curve if name.startswith("avg_at_"))
        return next(map(int, ks), None)

    def values(self, column: str) -> list[float]:
        """Returns a column's value at each validation, with NaN where it is unknown."""
        return self.curve.get(column, [math.nan] * len(self.curve.get("rollout_step", ())))

    def history(self, kind: str) -> ScoreHistory:
        return score_history(self.values("rollout_step"), self.values(score_column(kind, self.k)))
