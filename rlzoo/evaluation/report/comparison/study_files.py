"""The stored results of a study: `results.csv`, `curves.csv`, `warnings.json` and `study.json`."""

import csv
import io
import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

from rlzoo.errors import UserError
from rlzoo.evaluation.report.comparison.metrics import on_common_questions
from rlzoo.evaluation.report.comparison.results import (
    Benchmark,
    Design,
    Labels,
    Result,
    score_column,
)
from rlzoo.logs.warning_files import parse_warning
from rlzoo.utils.atomic_files import atomic_write, write_json
from rlzoo.utils.input_limits import load_json_file
from rlzoo.utils.own_files import remove_own, reserve

log = logging.getLogger(__name__)

INDEX = "study.json"
STORED_WARNINGS = "warnings.json"
# In results.csv, the benchmark scores of the trained and of the initial model have these prefixes.
TRAINED = "eval/"
INITIAL = "initial/"


class StudyIndex(NamedTuple):
    """The content of `study.json`, which tells other commands how to compare a study's results."""

    design: Design
    # Maps each run directory's name to the run's variant, in the order in which the study lists its
    # runs. The directories are next to `study.json`. The mapping is empty if the study keeps its
    # runs in another folder.
    runs: dict[str, Labels]
    # The folder of the study's evaluation, relative to each run directory.
    evaluation: str | None = None
    # Maps a benchmark's name to the name shown in the results table, if the two differ.
    suites: Mapping[str, str] = {}
    # Maps a run directory's name to the evaluation of its initial model, relative to `study.json`.
    initial: Mapping[str, str] = {}

    def write(self, folder: Path) -> None:
        content = self._asdict() | {"design": asdict(self.design)}
        write_json(reserve(folder, INDEX), content)


def read_index(folder: Path) -> StudyIndex | None:
    """Reads a folder's `study.json`, or returns None if no study has written one."""
    path = folder / INDEX
    if not path.is_file():
        return None
    try:
        content = load_json_file(path)
        runs = {name: tuple(labels) for name, labels in content["runs"].items()}
        design = Design(**content["design"])
        initial = dict(content.get("initial", {}))
        return StudyIndex(design, runs, content["evaluation"], content["suites"], initial)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        message = f"{path} is corrupted ({error!r}). Delete it, and rlzoo study will recreate it."
        raise UserError(message) from error


def write_results(folder: Path, results: Sequence[Result], design: Design) -> None:
    """Writes `results.csv` with one row per run, and `curves.csv` with one row per validation."""
    tables: dict[str, list[dict[str, Any]]] = {"results.csv": [], "curves.csv": []}
    for result in on_common_questions(results, notes=[]):
        labels = {**dict(zip(design.axes, result.labels, strict=True)), "seed": result.seed}
        tables["results.csv"].append(labels | cells(run_values(result), design))
        for values in zip(*result.curve.values(), strict=True):
            point = dict(zip(result.curve, values, strict=True))
            tables["curves.csv"].append(labels | cells(point, design))
    for name, rows in tables.items():
        columns = dict.fromkeys([*design.axes, "seed", *(x for row in rows for x in row)])
        with atomic_write(reserve(folder, name)) as path, path.open("w", encoding="utf-8") as file:
            writer = csv.DictWriter(file, [*columns], lineterminator="\n")
            writer.writeheader()
            writer.writerows(rows)
    write_stored_warnings(folder, results)


def write_stored_warnings(folder: Path, results: Sequence[Result]) -> None:
    """Saves the runs' warnings with the study, so that they outlast the run directories."""
    entries = [
        {
            "variant": result.labels,
            "seed": result.seed,
            "training": [warning._asdict() for warning in result.warnings],
            "evaluation": [warning._asdict() for warning in result.evaluation_warnings],
        }
        for result in results
        if result.warnings or result.evaluation_warnings
    ]
    if entries:
        write_json(reserve(folder, STORED_WARNINGS), entries)
    else:
        remove_own(folder, STORED_WARNINGS)


def add_stored_warnings(folder: Path, results: Mapping[tuple[Labels, int], Result]) -> None:
    path = folder / STORED_WARNINGS
    if not path.is_file():
        return
    try:
        for entry in load_json_file(path):
            if result := results.get((tuple(entry["variant"]), entry["seed"])):
                result.warnings = [*map(parse_warning, entry["training"])]
                result.evaluation_warnings = [*map(parse_warning, entry["evaluation"])]
    except (ValueError, KeyError, TypeError) as error:
        message = f"{path} is corrupted ({error!r}). Delete it, and rlzoo study will recreate it."
        raise UserError(message) from error


def cells(values: Mapping[str, float], design: Design) -> dict[str, str]:
    finite = {name: float(value) for name, value in values.items() if math.isfinite(value)}
    return {design.column(name): repr(value).removesuffix(".0") for name, value in finite.items()}


def run_values(result: Result) -> dict[str, float]:
    values = dict[str, float]()
    kind = "avg" if result.k else "reward"
    if (history := result.history(kind)).scores:
        column = score_column(kind, result.k)
        values[f"{column}_first"] = history.first
        values[f"{column}_last"] = history.final()
        values[f"{column}_best"] = history.best
        values[f"pass_at_{result.k}_last"] = result.history("pass").final()
    values |= {name: value for name, value in result.totals.items() if name not in values}
    for prefix, benchmarks in ((TRAINED, result.benchmarks), (INITIAL, result.initial)):
        for suite, benchmark in benchmarks.items():
            values[f"{prefix}{suite}/k"] = benchmark.k
            for kind, mean in benchmark.means.items():
                values[f"{prefix}{suite}/{score_column(kind, benchmark.k)}"] = mean
    return values


def read_results(folder: Path, axes: Sequence[str]) -> list[Result]:
    """Reads the results that `write_results` stored. The list is empty if there are none."""
    points = dict[tuple[Labels, int], list[dict[str, float]]]()
    for labels, seed, values in read_table(folder / "curves.csv", axes):
        points.setdefault((labels, seed), []).append(values)
    results = {}
    for labels, seed, values in read_table(folder / "results.csv", axes):
        rows = sorted(points.get((labels, seed), []), key=lambda row: row.get("rollout_step", 0))
        columns = dict.fromkeys(["rollout_step", *(name for row in rows for name in row)])
        curve = {name: [row.get(name, math.nan) for row in rows] for name in columns}
        totals = {name: x for name, x in values.items() if not name.startswith((TRAINED, INITIAL))}
        trained = stored_benchmarks(values, TRAINED)
        initial = stored_benchmarks(values, INITIAL)
        results[labels, seed] = Result(labels, seed, curve, totals, trained, initial=initial)
    add_stored_warnings(folder, results)
    for labels, seed in sorted(points.keys() - results.keys()):
        log.warning(
            f"{folder / 'curves.csv'}: {', '.join(labels)} with seed {seed} is omitted because "
            "results.csv has no such run."
        )
    return [*results.values()]


def stored_benchmarks(values: Mapping[str, float], prefix: str) -> dict[str, Benchmark]:
    suites = dict[str, dict[str, float]]()
    for name, value in values.items():
        if name.startswith(prefix):
            suite, _, column = name.removeprefix(prefix).rpartition("/")
            suites.setdefault(suite, {})[column.partition("_at_")[0]] = value
    return {suite: Benchmark(int(means.pop("k")), means, {}) for suite, means in suites.items()}


def read_table(path: Path, axes: Sequence[str]) -> Iterator[tuple[Labels, int, dict[str, float]]]:
    """Yields the labels, seed and numbers of each CSV row, or nothing if the file is missing."""
    if not path.exists():
        return
    fix = "Restore the file that rlzoo study wrote, or remove it and run the study again."
    reader = csv.DictReader(io.StringIO(path.read_text("utf-8-sig", errors="replace")))
    if missing := [name for name in (*axes, "seed") if name not in (reader.fieldnames or ())]:
        raise UserError(f"{path}: column {missing[0]!r} is missing. {fix}")
    for row in (row for row in reader if any(row.values())):
        try:
            labels = tuple(row.pop(axis).strip() for axis in axes)
            seed = int(row.pop("seed"))
            values = {name.removeprefix("run/"): float(x) for name, x in row.items() if x != ""}
        except (ValueError, TypeError, AttributeError) as error:
            problem = (
                error
                if isinstance(error, ValueError)
                else ("the number of cells doesn't match the header")
            )
            raise UserError(f"{path}, line {reader.line_num}: {problem}. {fix}") from error
        yield labels, seed, values
