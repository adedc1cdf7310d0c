"""Chooses the metrics on which runs and evaluations can be compared."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

import numpy as np

from rlzoo.evaluation.report.comparison.curves import Curve
from rlzoo.evaluation.report.comparison.results import KINDS, Benchmark, Result, score_column
from rlzoo.logs.scores import scored_mean


class Metric(NamedTuple):
    """A column of scores: accuracies in percent, or mean rewards."""

    kind: str
    # the k of avg@k or pass@k; None if the compared runs or evaluations differ in k
    k: int | None
    # The benchmarks over which the metric is averaged. If empty, the metric is the final validation
    # score.
    suites: tuple[str, ...] = ()
    final_validations: int = 1
    validation_name: str = "validation"

    @property
    def source(self) -> str:
        if not self.suites:
            return self.validation_name
        return self.suites[0] if len(self.suites) == 1 else "average"

    @property
    def name(self) -> str:
        return "mean reward" if self.kind == "reward" else f"{self.kind}@{self.k or 'k'}"

    @property
    def title(self) -> str:
        """The metric's name with its unit, such as "avg@4, %"."""
        return self.name if self.kind == "reward" else f"{self.name}, %"

    @property
    def column(self) -> str:
        return f"{self.source}/{score_column(self.kind, self.k)}" if self.suites else "final"

    @property
    def scale(self) -> int:
        return 1 if self.kind == "reward" else 100

    def value(self, result: Result) -> float:
        """Returns a result's score on this metric, or NaN if it has none."""
        if not self.suites:
            return self.scale * result.history(self.kind).final(self.final_validations)
        if not result.benchmarks.keys() >= {*self.suites}:
            return math.nan
        means = [result.benchmarks[x].means.get(self.kind, math.nan) for x in self.suites]
        return self.scale * fmean(means)

    def curve(self, result: Result, cost: str) -> Curve | None:
        """Returns a run's validation curve, or None if its final score or cost is unknown."""
        costs = np.array(result.values(cost))
        scores = self.scale * np.array(result.values(score_column(self.kind, result.k)))
        is_known = np.isfinite(costs + scores)
        final = self.value(result)
        if math.isnan(final) or not costs[is_known].any():
            return None
        return Curve(costs[is_known], scores[is_known], final)


def common_k(ks: Iterable[int | None]) -> int | None:
    first, *others = {*ks}
    return None if others else first


def validation_metric(results: Sequence[Result], final_validations: int) -> Metric | None:
    """Chooses the validation metric: avg@k, or the mean reward if any run has no accuracy.

    Returns None if the results are only evaluations.
    """
    runs = [result for result in results if result.curve]
    if not runs:
        return None
    ks = [run.k for run in runs if run.values("rollout_step")] or [None]
    name = "final validation" if "validation" in suite_names(results) else "validation"
    return Metric("reward" if None in ks else "avg", common_k(ks), (), final_validations, name)


def suite_names(results: Sequence[Result]) -> list[str]:
    return list(dict.fromkeys(name for result in results for name in result.benchmarks))


def benchmark_metrics(results: Sequence[Result], notes: list[str]) -> list[Metric]:
    """Lists the metrics of the benchmarks, in the order of the table's columns.

    First come avg@k of each suite and their average, then the same for pass@k, then mean rewards.
    """
    by_kind: dict[str, list[Metric]] = {kind: [] for kind in KINDS}
    for suite in suite_names(results):
        benchmarks = [result.benchmarks[suite] for result in results if suite in result.benchmarks]
        k = common_k(benchmark.k for benchmark in benchmarks)
        # A study stores no mean at all if no response had a score.
        lacks_verdicts = any("reward" in x.means and "avg" not in x.means for x in benchmarks)
        kind = "reward" if lacks_verdicts else "avg"
        by_kind[kind].append(Metric(kind, k, (suite,)))
        if kind == "avg" and k is None:
            notes.append(
                f"pass@k is omitted for {suite} because the evaluations use different values of k."
            )
        elif kind == "avg" and k != 1:
            by_kind["pass"].append(Metric("pass", k, (suite,)))
    for kind, metrics in by_kind.items():
        if len(metrics) > 1 and kind != "reward":
            suites = tuple(metric.source for metric in metrics)
            metrics.append(Metric(kind, common_k(metric.k for metric in metrics), suites))
            if len(suites) < len(suite_names(results)):
                notes.append(f"The average {metrics[-1].name} covers only {', '.join(suites)}.")
    return [metric for metrics in by_kind.values() for metric in metrics]


def on_common_questions(results: Sequence[Result], notes: list[str]) -> list[Result]:
    """Restricts each benchmark's scores to the questions that all evaluations have answered.

    Questions that any of the models trained on are left out too, unless there are no others.
    """
    results = [replace(x, benchmarks={**x.benchmarks}, initial={**x.initial}) for x in results]
    for suite in suite_names(results):
        evaluated = [x.benchmarks for x in results if suite in x.benchmarks]
        evaluated += [x.initial for x in results if suite in x.initial]
        evaluated = [benchmarks for benchmarks in evaluated if benchmarks[suite].by_question]
        ids = [{*benchmarks[suite].by_question["reward"]} for benchmarks in evaluated]
        if not ids:
            continue
        common = set.intersection(*ids)
        trained = common & {id_ for x in evaluated for id_ in x[suite].trained}
        if not common:
            notes.append(f"{suite} is omitted because the evaluations have no questions in common.")
        elif trained == common:
            notes.append(f"All questions of {suite} are in the training data of a compared model.")
        elif trained:
            common -= trained
            notes.append(
                f"{suite} is scored on the {len(common)} questions that no model trained on."
            )
        elif any(other != common for other in ids):
            notes.append(
                f"{suite} is scored on the {len(common)} questions that all evaluations share."
            )
        for benchmarks in evaluated:
            if common:
                benchmark = benchmarks[suite]
                benchmarks[suite] = make_benchmark(benchmark.k, benchmark.by_question, common)
            else:
                del benchmarks[suite]
    return results


def make_benchmark(k: int, scores: dict[str, dict[str, float]], ids: Iterable[str]) -> Benchmark:
    """Builds a `Benchmark` from the questions in `ids`, sorted by id.

    `scores` maps each kind of score to its values by question id.
    """
    order = sorted(ids)
    by_question = {kind: {id_: values[id_] for id_ in order} for kind, values in scores.items()}
    arrays = {kind: np.array([*values.values()]) for kind, values in by_question.items()}
    means = {kind: scored_mean(values, np.isnan(values)) for kind, values in arrays.items()}
    return Benchmark(k, means, by_question)
