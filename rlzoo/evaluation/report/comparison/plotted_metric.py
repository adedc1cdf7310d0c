"""Reads the curves for a comparison's figure: the validation score, or any other metric."""

import difflib
import functools
import logging
import math
import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

import numpy as np
import pyarrow.compute as pc

from rlzoo.data.rollout_files import GENERATED
from rlzoo.errors import UserError
from rlzoo.evaluation.report.comparison.curves import Curve
from rlzoo.evaluation.report.comparison.metrics import common_k
from rlzoo.evaluation.report.comparison.results import COST_NAMES, Labels, Result
from rlzoo.evaluation.report.comparison.table import Comparison
from rlzoo.evaluation.report.steps import read_own
from rlzoo.evaluation.report.stored_files import StoredFile, numbered_files
from rlzoo.logs.loggers import first_comparable_row, read_metrics
from rlzoo.logs.metric_table import metric_table
from rlzoo.logs.panels import COST_COLUMNS

log = logging.getLogger(__name__)

# This is the column of curves.csv with the KL divergence to the initial policy.
DRIFT_KL = "kl"
SCORE = re.compile(r"(?:val/)?(avg|pass)(?:@|_at_)(\d+|k)", re.IGNORECASE)
SAMPLED_ENTROPY = "entropy of sampled tokens, nats"
LOGGED_ENTROPY = "entropy, nats (partly estimated)"

Points = tuple[Iterable[float], Iterable[float]]  # the costs (x) and the metric's values (y)
NO_POINTS: Points = (), ()


class PlottedMetric(NamedTuple):
    label: str
    is_percent: bool
    curves: dict[Labels, list[Curve]]  # one curve per seed, for each variant that has any curves


class Source(NamedTuple):
    """A function that reads a metric from a run, with the metric's axis label and scale factor."""

    label: str
    scale: float
    read: Callable[[Result], Points]


def plotted_metric(comparison: Comparison, name: str | None) -> PlottedMetric:
    """Reads the curves of the metric that `--metric` names, or else of the validation score.

    All curves come from one `Source`, so that they are measured in the same way. The source that
    the most runs have is used, and the first one in case of a tie.

    Raises:
        UserError: no run has a curve.
    """
    if name is None:
        return validation_score(comparison)
    results = [result for row in comparison.rows for result in row.results]
    best = PlottedMetric("", False, {})
    for source in sources_of(name, common_k(x.k for x in results), comparison.against):
        curves: dict[Labels, list[Curve]] = {}
        for result in results:
            if curve := make_curve(source.read(result), source.scale):
                curves.setdefault(result.labels, []).append(curve)
        if sum(map(len, curves.values())) > sum(map(len, best.curves.values())):
            best = PlottedMetric(source.label, source.scale == 100, curves)
    if not best.curves:
        raise UserError(describe_missing(name, results, comparison.against))
    curves = {labels: trained_seeds(seeds) for labels, seeds in best.curves.items()}
    return best._replace(curves=curves)


def trained_seeds(curves: list[Curve]) -> list[Curve]:
    """Leaves out the seeds that have only a value before training, unless all seeds do."""
    return [curve for curve in curves if curve.costs.any()] or curves


def validation_score(comparison: Comparison) -> PlottedMetric:
    metric = comparison.validation
    rows = comparison.rows
    curves = {x.labels: [*x.curves(metric, comparison.against).values()] for x in rows if metric}
    if metric is None or not any(curves.values()):
        raise UserError(
            "No figure was created, because no run has both a validation after training and a "
            f"count of its {COST_NAMES[comparison.against]}."
        )
    curves = {labels: seeds for labels, seeds in curves.items() if seeds}
    return PlottedMetric(f"validation {metric.title}", metric.kind != "reward", curves)


def column_of(name: str, k: int | None = None) -> str:
    """Translates a metric's name to its column: `pass@4` becomes `val/pass_at_4`.

    Args:
        k: the number of responses per validation question. It replaces the letter k in `avg@k` and
            `pass@k`.
    """
    if (match := SCORE.fullmatch(name)) is None:
        return name
    return f"val/{match[1].lower()}_at_{match[2] if match[2].isdecimal() else k or 'k'}"


def sources_of(name: str, k: int | None, cost: str) -> list[Source]:
    """Lists the ways in which a metric can be read from a run, in order of preference."""
    logged = functools.partial(logged_points, name, cost)
    stored = functools.partial(stored_points, name, cost)
    if name == "entropy":
        # The entropy logged during training is tried last, because it differs between algorithms
        # even for equal policies. It covers only the responses that are trained on, and is only an
        # estimate for responses without a gradient.
        return [
            Source(SAMPLED_ENTROPY, 1, functools.partial(sampled_entropy_points, cost)),
            Source(SAMPLED_ENTROPY, 1, functools.partial(drift_entropy_points, cost)),
            Source(LOGGED_ENTROPY, 1, logged),
        ]
    label, scale = describe_column(column_of(name, k))
    return [Source(label, scale, logged), Source(label, scale, stored)]


def describe_column(column: str) -> tuple[str, float]:
    """Returns the axis label for a column, and the factor that converts it to the label's unit."""
    if match := SCORE.fullmatch(column):
        return f"validation {match[1]}@{match[2]}, %", 100
    if match := re.fullmatch(r"val/(.+)/(avg|pass)_at_(\d+)", column):
        return f"{match[1]} {match[2]}@{match[3]}, %", 100
    if column == DRIFT_KL:
        return "estimated KL to start, nats", 1
    for panel in metric_table().panels:
        if panel.unit and any(re.fullmatch(pattern, column) for pattern in panel.columns):
            return f"{column}, {panel.unit}", panel.scale
    return column, 1


def logged_points(name: str, cost: str, result: Result) -> Points:
    """Reads a metric and the training costs from a run's metrics.csv.

    For validation metrics and rewards, it skips early rows that are not comparable to the last.

    Those are the rows before a resume that changed the column's meaning.
    """
    metrics = read_metrics(result.run_dir) if result.run_dir else {}
    column = column_of(name, result.k)
    costs = metrics.get(COST_COLUMNS.get(cost, cost))
    if costs is None or column not in metrics:
        return NO_POINTS
    is_score = column.startswith("val/") or "reward" in column.split("/")
    first = first_comparable_row(metrics, column) if is_score else 0
    return costs[first:], metrics[column][first:]


def stored_points(name: str, cost: str, result: Result) -> Points:
    """Reads a validation metric or the KL divergence from `Result.curve`.

    A study stores these values in curves.csv, so they remain when run directories are deleted.
    """
    column = column_of(name, result.k)
    if not column.startswith("val/") and column != DRIFT_KL:
        return NO_POINTS
    return result.values(cost), result.values(column.removeprefix("val/"))


def drift_entropy_points(cost: str, result: Result) -> Points:
    """Reads the entropy that was measured by a study with the setting `drift: true`.

    The last value is left out, since it was measured on validation prompts and the others on
    training prompts.
    """
    return result.values(cost)[:-1], result.values("entropy")[:-1]


def sampled_entropy_points(cost: str, result: Result) -> Points:
    """Estimates the entropy from each rollout file of a run."""
    if result.run_dir is None:
        return NO_POINTS
    metrics = read_metrics(result.run_dir)
    costs = metrics.get(COST_COLUMNS.get(cost, cost), ())
    cost_of_step = dict(zip(metrics["rollout_step"], costs, strict=False))
    files = numbered_files(result.run_dir / "rollouts")
    # Rollout files number the steps from 0, while metrics.csv numbers them from 1.
    return (
        [cost_of_step.get(number + 1, math.nan) for number, _ in files],
        [sampled_entropy(file) for _, file in files],
    )


@functools.cache
def sampled_entropy(file: StoredFile) -> float:
    """Returns the mean of -log p over the tokens that the policy generated in a step.

    Responses that `extend_rollouts` added do not count.
    """
    table = read_own(file, "sampler_logprobs", GENERATED)
    if table is None:
        log.warning(f"The figure omits {file.path}, which is corrupted: {file.damage}")
        return math.nan
    logprobs = pc.list_flatten(table["sampler_logprobs"]).to_numpy()
    if GENERATED in table.column_names:
        logprobs = logprobs[pc.list_flatten(table[GENERATED]).to_numpy()]
    return -float(logprobs.mean(dtype=np.float64)) if len(logprobs) else math.nan


def make_curve(points: Points, scale: float) -> Curve | None:
    """Builds a curve from the points whose cost and value are both known.

    It returns None if there is no such point, or if there are several and all have a cost of 0.
    """
    costs, values = (np.array([*numbers], float) for numbers in points)
    is_known = np.isfinite(costs + values)
    if not is_known.any() or (is_known.sum() > 1 and not costs[is_known].any()):
        return None
    values = scale * values[is_known]
    return Curve(costs[is_known], values, float(values[-1]))


def describe_missing(name: str, results: Iterable[Result], cost: str) -> str:
    """Returns the error message for a metric that no run has logged.

    The message suggests other metrics.
    """
    run_dirs = [result.run_dir for result in results if result.run_dir]
    problem = f"--metric {name}: no run logged this metric together with its {COST_NAMES[cost]}."
    if not run_dirs:
        return (
            f"{problem} A study's curves.csv has only avg@k, pass@k and val/reward, and with"
            " `drift: true` entropy and kl. Other metrics need the run directories."
        )
    columns = {column for run_dir in run_dirs for column in read_metrics(run_dir)}
    return f"{problem} {suggestion(name, sorted(columns - {name}))}"


def suggestion(name: str, columns: Iterable[str]) -> str:
    """Returns advice for an unknown metric name, suggesting the most similar of `columns`."""
    names = [*columns, "avg@k", "pass@k"]
    similar = difflib.get_close_matches(column_of(name), names, n=3)
    question = f"Did you mean {' or '.join(similar)}? " if similar else ""
    return f"{question}Choose pass@K, entropy, kl or a column of a run's metrics.csv."
