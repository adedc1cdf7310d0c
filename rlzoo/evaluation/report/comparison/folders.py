"""Finds the runs, evaluations and studies in folders, and names their results."""

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from rlzoo.errors import UserError
from rlzoo.evaluation.conditions import TRAINING, read_conditions
from rlzoo.evaluation.provenance import have_same_weights, is_training_run, run_around
from rlzoo.evaluation.report.comparison.measurements import (
    DRIFT,
    add_benchmarks,
    add_drift,
    label_benchmarks,
)
from rlzoo.evaluation.report.comparison.results import Design, Labels, Result
from rlzoo.evaluation.report.comparison.study_files import (
    INDEX,
    StudyIndex,
    read_index,
    read_results,
)
from rlzoo.evaluation.report.comparison.table import Comparison, compare_results
from rlzoo.evaluation.report.comparison.warning_notes import read_run_warnings
from rlzoo.evaluation.scores import FIGURES, stored_suites
from rlzoo.logs.run_settings import latest_settings, read_settings
from rlzoo.logs.status import has_ended
from rlzoo.migration.evaluations import possible_weights
from rlzoo.utils.known_files import is_run

# The folder to which `TrainedRun.evaluate` writes if it is called with no settings, or with only
# `k`.
DEFAULT_EVALUATION = "evaluation/default"


class NoResults(UserError):
    """Raised if there is no finished run or evaluation to compare yet."""


class Folder(NamedTuple):
    path: Path
    name: str | None = None  # the name that the user gave to the variant in this folder, if any


def named_folders(paths: Sequence[Any] | Mapping[Any, Any]) -> list[Folder]:
    """Converts a list of paths, or a mapping from names to one or more paths, to `Folder`s."""
    if not isinstance(paths, Mapping):
        return [Folder(Path(path).expanduser()) for path in paths]
    return [
        Folder(Path(path).expanduser(), str(name))
        for name, value in paths.items()
        for path in ([value] if isinstance(value, str | os.PathLike) else value)
    ]


def compare_folders(folders: Sequence[Folder], **choices: Any) -> Comparison:
    """Compares all runs and evaluations in the given folders.

    For a study's folder, it can use the study's stored results instead.

    Args:
        choices: overrides for fields of `Design`. None keeps the study's value, or the default.

    Raises:
        UserError: a folder has nothing to compare, or `reference` is not the name of a variant.
    """
    results, design = read_folders(folders)
    if not results:
        paths = ", ".join(str(folder.path) for folder in folders)
        raise NoResults(f"Found no finished runs or evaluations to compare in [{paths}].")
    design = replace(design, **{name: x for name, x in choices.items() if x is not None})
    names = list(dict.fromkeys(result.labels[-1] for result in results))
    if choices.get("reference") not in (None, *names):
        raise UserError(f"reference={design.reference!r} is not one of the variants: {names}.")
    return compare_results(results, design)


def read_folders(folders: Sequence[Folder]) -> tuple[list[Result], Design]:
    if len(folders) == 1 and (index := read_index(folders[0].path)) and not index.runs:
        return read_results(folders[0].path, index.design.axes), index.design
    folders = expand_folders(folders)
    if index := common_study(folders):
        results = [
            read_result(path, index.runs[owner(path).name])
            for path, _ in folders
            if has_ended(owner(path))
        ]
        order = [*index.runs.values()]
        return merge(sorted(results, key=lambda x: order.index(x.labels))), index.design
    names = default_names([path for path, name in folders if name is None])
    results = [read_result(path, (name or names[path],)) for path, name in folders]
    return merge(number_seeds(results)), Design(["variant"])


def is_evaluation(path: Path) -> bool:
    return bool(stored_suites(path))


def expand_folders(folders: Sequence[Folder]) -> list[Folder]:
    """Replaces each folder by the runs or evaluations in it, without duplicates."""
    expanded = dict[tuple[Path, str | None], Folder]()
    for folder, name in folders:
        paths = results_in(folder)
        if not paths and (folder / "variants.yaml").exists():
            raise UserError(
                f"{folder} is a study folder without its runs, which are in outputs/ by default. "
                "To get a table or figure (--format) from this folder alone, rlzoo study must "
                f"first write {INDEX}."
            )
        if not paths:
            raise UserError(
                f"{folder} is not a run directory, and contains no evaluations or runs."
            )
        for path in paths:
            expanded.setdefault((path.resolve(), name), Folder(path, name))
    return [*expanded.values()]


def results_in(folder: Path) -> list[Path]:
    """Finds the directories of runs or evaluations in `folder`.

    If `folder` is itself a run or an evaluation, it is the only result.

    If there are both runs and evaluations below it, only the runs are returned.
    """
    has_settings = (folder / "config.yaml").is_file()
    if is_training_run(folder) or is_evaluation(folder) or (has_settings and is_run(folder)):
        return [folder]
    if (index := read_index(folder)) and index.runs:
        return [folder / name for name in index.runs if (folder / name / "metrics.csv").exists()]
    paths = [path for child in sorted(folder.glob("[!.]*/")) for path in results_in(child)]
    runs = [path for path in paths if (path / "metrics.csv").exists()]
    # A `config.yaml` alone is the user's if there are results below it, or else of a starting run.
    return runs or [*filter(is_evaluation, paths)] or ([folder] if has_settings else [])


def owner(path: Path) -> Path:
    """Returns the run directory that an evaluation belongs to.

    If `path` is not an evaluation inside a run directory, it returns `path` itself.
    """
    path = path.resolve()
    is_inside = is_evaluation(path) and (path.parent.parent / "metrics.csv").exists()
    return path.parent.parent if is_inside else path


def study_of(path: Path) -> StudyIndex | None:
    """Reads the `study.json` of the study that `path` belongs to, or returns None.

    `path` is the directory of a run or of an evaluation.
    """
    run_dir = owner(path)
    index = read_index(run_dir.parent)
    if index is None or run_dir.name not in index.runs:
        return None
    return index if path.resolve() in (run_dir, run_dir / (index.evaluation or "")) else None


def common_study(folders: Sequence[Folder]) -> StudyIndex | None:
    """Returns the `study.json` if all folders come from the same study, and otherwise None.

    It is also None if the user has given any folder a name.
    """
    parents = {owner(folder.path).parent for folder in folders}
    if len(parents) == 1 and all(name is None and study_of(path) for path, name in folders):
        return read_index(parents.pop())
    return None


def default_names(paths: Sequence[Path]) -> dict[Path, str]:
    """Names runs by the settings in which they differ, and evaluations by their paths.

    If two runs have the same settings and seed, their code may differ, so runs with these settings
    are named by their paths too.
    """
    names = dict(zip(paths, path_names(paths), strict=True))
    if run_dirs := [path for path in paths if not is_evaluation(path)]:
        # Imported lazily: this module loads PyTorch, which takes seconds.
        from rlzoo.evaluation.report.runs import (
            read_run,
            run_labels,
        )

        runs = [*map(read_run, run_dirs)]
        labels = run_labels(runs)
        counts = Counter(zip(labels, (run.config.get("seed") for run in runs), strict=True))
        repeated = {label for (label, _), count in counts.items() if count > 1}
        names |= {path: x for path, x in zip(run_dirs, labels, strict=True) if x not in repeated}
    return names


def path_names(paths: Sequence[Path]) -> list[str]:
    """Shortens paths by removing the leading and trailing components that all of them share."""
    parts = [list(path.absolute().parts) for path in paths]
    for end in (0, -1):
        while min(map(len, parts), default=0) > 1 and len({x[end] for x in parts}) == 1:
            for names in parts:
                del names[end]
    return [os.path.join(*names) for names in parts]


def read_result(path: Path, labels: Labels) -> Result:
    """Reads an evaluation, or a run together with its evaluation and `drift.json`, if present."""
    index = study_of(path)
    if is_evaluation(path):
        run_dir, seed = find_training(path)
        result = Result(labels, seed, evaluation_warnings=read_run_warnings(path, owner(path).name))
        add_benchmarks(result, path, index)
        label_benchmarks(result, run_dir)
        add_initial_scores(result, owner(path), index)
        return result
    # Imported lazily: this module loads PyTorch, which takes seconds.
    from rlzoo.evaluation.report.runs import read_run

    result = read_run(path).result(labels)
    result.run_dir = path
    result.warnings = read_run_warnings(path, owner(path).name)
    evaluation = index.evaluation if index else DEFAULT_EVALUATION
    # A study removes the figures if it requests other suites or another k.
    if evaluation and (index is None or (path / evaluation / FIGURES).exists()):
        result.evaluation_warnings = read_run_warnings(path / evaluation, owner(path).name)
        add_benchmarks(result, path / evaluation, index)
        label_benchmarks(result, path)
        add_initial_scores(result, owner(path), index)
    if (path / DRIFT).exists():
        add_drift(result, path)
    return result


def add_initial_scores(result: Result, run_dir: Path, index: StudyIndex | None) -> None:
    """Adds a study's evaluation of the model with which a run began, and its new warnings."""
    if index is None or run_dir.name not in index.initial:
        return
    folder = run_dir.parent / index.initial[run_dir.name]
    initial = Result(result.labels, None)
    if (folder / FIGURES).exists():
        initial.evaluation_warnings = read_run_warnings(folder, owner(folder).name)
        add_benchmarks(initial, folder, index)
    result.initial = initial.benchmarks
    keys = {warning.key for warning in result.evaluation_warnings}
    result.evaluation_warnings += [
        warning._replace(message=f"Initial model: {warning.message}", kind="")
        for warning in initial.evaluation_warnings
        if warning.key not in keys
    ]


def find_training(evaluation: Path) -> tuple[Path | None, int | None]:
    """Returns the directory and the seed of the run that trained an evaluated model.

    Both are None without such a run. The directory is also None if the run is no longer there.
    """
    conditions = (read_conditions(evaluation, suite) for suite in stored_suites(evaluation))
    training = next((x[TRAINING] for x in conditions if TRAINING in x), None)
    if training is None:
        run_dir = search_training(evaluation)
        return run_dir, latest_settings(run_dir).get("seed") if run_dir else None
    folders = [owner(evaluation), Path(training["run_dir"])] if training else []
    return next(filter(is_training_run, folders), None), training.get("seed")


def search_training(evaluation: Path) -> Path | None:
    """Finds the run of an evaluation that has no record of it."""
    if is_training_run(owner(evaluation)):
        return owner(evaluation)
    file = evaluation / "config.yaml"
    weights = possible_weights(evaluation, read_settings(file) if file.exists() else {})
    return next(filter(None, map(run_around, weights)), None)


def number_seeds(results: Sequence[Result]) -> list[Result]:
    """Assigns the seeds 0, 1, ... to a variant's evaluations if any of them lacks a real seed.

    Evaluations that are parts of one sample share a number. A single sample needs none.
    """
    for labels in {result.labels for result in results}:
        evaluations = [x for x in results if x.labels == labels and not x.curve]
        if all(result.seed is not None for result in evaluations):
            continue
        samples = group_samples(evaluations)
        real_seed = next((x.seed for x in evaluations if x.seed is not None), None)
        for number, sample in enumerate(samples):
            for result in sample:
                result.seed = number if len(samples) > 1 else real_seed
    return [*results]


def group_samples(evaluations: Sequence[Result]) -> list[list[Result]]:
    """Groups the evaluations that are of the same weights, and disagree on no suite."""
    samples: list[list[Result]] = []
    for result in evaluations:
        for sample in samples:
            if all(is_same_model(x, result) and not scores_differ(x, result) for x in sample):
                sample.append(result)
                break
        else:
            samples.append([result])
    return samples


def is_same_model(first: Result, second: Result) -> bool:
    pairs = [*product(first.conditions.values(), second.conditions.values())]
    return bool(pairs) and all(have_same_weights(*pair) for pair in pairs)


def scores_differ(first: Result, second: Result) -> bool:
    suites = first.benchmarks.keys() & second.benchmarks.keys()
    return any(first.benchmarks[suite] != second.benchmarks[suite] for suite in suites)


def merge(results: Sequence[Result]) -> list[Result]:
    """Merges each run with the evaluations that have the same variant and seed."""
    merged = dict[tuple[Labels, int | None], Result]()
    for result in results:
        key = result.labels, result.seed
        other = merged.get(key, Result(*key))
        if scores_differ(other, result) or (other.curve and result.curve):
            raise UserError(
                f"{', '.join(result.labels)} has two results with seed {result.seed}, which are "
                "not independent samples. Remove or rename one of them."
            )
        run = result if result.curve else other
        merged[key] = replace(
            run,
            benchmarks=other.benchmarks | result.benchmarks,
            initial=other.initial | result.initial,
            conditions=other.conditions | result.conditions,
            questions=other.questions | result.questions,
            evaluation_warnings=other.evaluation_warnings + result.evaluation_warnings,
        )
    for result in merged.values():
        label_benchmarks(result, result.run_dir)
    return [*merged.values()]
