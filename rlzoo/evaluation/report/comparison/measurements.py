"""Adds stored evaluations and drift to a result, after checking what they were made from.

A measurement that is unfinished, or of other weights than its run's, gets a warning in the table.
"""

import math
from pathlib import Path

from rlzoo.evaluation.conditions import Conditions, read_conditions, read_questions
from rlzoo.evaluation.provenance import have_same_weights, is_of_latest_weights
from rlzoo.evaluation.report.comparison.metrics import make_benchmark
from rlzoo.evaluation.report.comparison.results import Result
from rlzoo.evaluation.report.comparison.study_files import StudyIndex
from rlzoo.evaluation.scores import (
    is_finished,
    read_figures,
    read_labels,
    read_scores,
    stored_suites,
    suite_folder,
)
from rlzoo.logs.warning_files import LoggedWarning
from rlzoo.migration.results import drift_warnings
from rlzoo.utils.input_limits import load_json_file

DRIFT = "drift.json"


def warn(result: Result, message: str) -> None:
    result.evaluation_warnings.append(LoggedWarning(message, __name__, message))


def add_drift(result: Result, run_dir: Path) -> None:
    """Adds the entropy and KL divergence that `rlzoo.cli.study.drift` has stored for a run."""
    drift = load_json_file(run_dir / DRIFT)
    if is_of_latest_weights(drift, run_dir) is False:
        warn(
            result,
            "Entropy and KL are omitted because they were not measured on the run's latest "
            "weights.",
        )
        return
    label_weights(result, "The entropy and KL measurement", drift, run_dir)
    for message in drift_warnings(drift):
        warn(result, message)
    result.totals |= drift["final"]
    if steps := result.values("rollout_step"):
        points = [drift["along"].get(str(int(step)), {}) for step in steps[:-1]]
        for column, total in (("entropy", "entropy"), ("kl", "kl_to_start")):
            along = [point.get(column, math.nan) for point in points]
            result.curve[column] = [*along, drift["final"][total]]


def add_benchmarks(result: Result, evaluation: Path, index: StudyIndex | None) -> None:
    """Adds the scores of an evaluation's finished suites to a result.

    Each question counts with its first k responses, where k is the largest number that all
    questions have. In a study, only the suites and the k that the study requested are used. The
    result of a run gets only the scores of its latest weights.
    """
    ks: dict[str, int | None] = dict.fromkeys(stored_suites(evaluation))
    if index and (figures := read_figures(evaluation)):
        ks = {suite: metrics["k"] for suite, metrics in figures.items()}
    for suite, k in ks.items():
        name = index.suites.get(suite, suite) if index else suite
        conditions = read_conditions(evaluation, suite)
        left_out = f"The evaluation of {name} is omitted"
        if not is_finished(evaluation, suite, k):
            warn(result, f"{left_out} because it is unfinished. Rerun its command to finish it.")
        elif result.run_dir and is_of_latest_weights(conditions, result.run_dir) is False:
            fix = "Evaluate the latest weights, or pass the evaluation's own folder."
            warn(result, f"{left_out} because it did not use the run's latest weights. {fix}")
        else:
            scores, num_responses = read_scores(suite_folder(evaluation, suite), k)
            benchmark = make_benchmark(num_responses, scores, scores["reward"])
            trained = frozenset(read_labels(suite_folder(evaluation, suite)).trained)
            result.benchmarks[name] = benchmark._replace(trained=trained)
            result.conditions[name] = conditions
            result.questions[name] = read_questions(evaluation, suite)


def label_benchmarks(result: Result, run_dir: Path | None) -> None:
    """Warns of benchmark scores that are not of a run's latest weights, or of several models."""
    first = next(iter(result.conditions), "")
    for suite, conditions in result.conditions.items():
        if run_dir is not None:
            label_weights(result, f"The evaluation of {suite}", conditions, run_dir)
        elif have_same_weights(result.conditions[first], conditions) is False:
            warn(result, f"The evaluations of {first} and {suite} used different weights.")


def label_weights(result: Result, subject: str, conditions: Conditions, run_dir: Path) -> None:
    is_latest = is_of_latest_weights(conditions, run_dir)
    if is_latest is None:
        warn(
            result,
            f"{subject} may have used earlier weights, because the run was resumed or hasn't "
            "finished.",
        )
    elif not is_latest:
        warn(result, f"{subject} did not use the run's latest weights.")
