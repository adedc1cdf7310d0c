"""Writes the HTML report of runs, with data, plotting library, style and script in one file."""

import base64
import functools
import gzip
import json
import math
import shlex
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from html import escape
from importlib.resources import files
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
from numpy.typing import NDArray

from rlzoo.evaluation.report.budget_reasons import budget_reason
from rlzoo.evaluation.report.comparison import formats
from rlzoo.evaluation.report.comparison.colors import variant_colors
from rlzoo.evaluation.report.comparison.curves import mean_band, mean_curve
from rlzoo.evaluation.report.comparison.table import Comparison
from rlzoo.evaluation.report.diagnosis import diagnose
from rlzoo.evaluation.report.incentives import forget_other_analyses, incentive_data
from rlzoo.evaluation.report.objective import objective_if_known
from rlzoo.evaluation.report.responses import rollout_data, rounded
from rlzoo.evaluation.report.runs import (
    Run,
    differing_settings,
    rank_seconds,
    read_run,
)
from rlzoo.evaluation.report.steps import has_verdict, step_groups
from rlzoo.evaluation.report.stored_files import StoredFile, forget_other_files, numbered_files
from rlzoo.evaluation.statistics import interval_name
from rlzoo.logs.panels import COST_COLUMNS, COSTS, filled_panels, phase_columns, phase_group
from rlzoo.logs.prompt_counts import format_share
from rlzoo.logs.status import read_status
from rlzoo.migration.results import budget_question
from rlzoo.rewards.incentives.files import own_mask
from rlzoo.utils.own_files import write_text

ACCURACIES = ("none correct", "under half correct", "half or more correct", "all correct")
SCRIPTS = ("search.js", "response.js", "rollouts.js", "incentives.js", "page.js")
# The report has a table of how many responses each prompt got. It shows at most this many prompts.
MAX_BUDGETS = 200


def write(
    folders: Sequence[Path],
    out: Path,
    version: str | None = None,
    comparison: Comparison | None = None,
) -> Path:
    """Writes the HTML report of the runs in `folders` to `out`.

    Args:
        version: identifies the state of the runs. The page reloads when its server reports another
            version. With None it never reloads.
        comparison: the content of the first tab. With None, that tab is omitted.

    Raises:
        UserError: a folder is not a run directory, or its run has not finished a rollout step.
    """
    runs = [read_run(folder) for folder in folders]
    data = page_data(runs, comparison, is_watched=version is not None) | {"watched": version}
    page = files("rlzoo.evaluation.report").joinpath("page")
    parts = {
        "style": page.joinpath("page.css").read_text("utf-8"),
        "script": "".join(page.joinpath(name).read_text("utf-8") for name in SCRIPTS),
        "plotly": plotly(),
        "data": compress(strict_json(data).encode()),
        "title": escape(page_title(runs)),
    }
    # The template is filled in one pass. Repeated `str.replace` would be wrong, since an inserted
    # part may itself contain {{...}}.
    start, *slots = page.joinpath("page.html").read_text("utf-8").split("{{")
    filled = [parts[name] + rest for name, _, rest in (slot.partition("}}") for slot in slots)]
    write_text(out.parent, out.name, start + "".join(filled))
    return out


def strict_json(data: Any) -> str:
    """Writes JSON with NaN and infinity as strings, since a browser refuses them as numbers."""
    finite = json.loads(json.dumps(data, default=str), parse_constant=str)
    return json.dumps(finite, separators=(",", ":"))


def compress(content: bytes) -> str:
    return base64.b64encode(gzip.compress(content, 6, mtime=0)).decode()


@functools.cache
def plotly() -> str:
    return compress(files("plotly").joinpath("package_data", "plotly.min.js").read_bytes())


def page_title(runs: Sequence[Run]) -> str:
    """Builds a title from the algorithm, sampler, model and data, where all runs share them."""
    first, *others = (run.title_names | {"algo": run.choices["algo"].upper()} for run in runs)
    common = [x for name, x in first.items() if all(other[name] == x for other in others)]
    parts = [f"{len(runs)} runs", *common] if len(runs) > 1 else common
    return ", ".join(part for part in parts if part != "none")


def page_data(
    runs: Sequence[Run], comparison: Comparison | None = None, is_watched: bool = False
) -> dict[str, Any]:
    """Collects the data that page.js displays.

    Args:
        is_watched: keeps what has been read of all runs for the next refresh. Otherwise only one
            run is in memory at a time, since a long run takes hundreds of MB.
    """
    data_of_runs = []
    for run in runs:
        kept = [x.folder for x in runs] if is_watched else [run.folder]
        forget_other_files(kept)
        forget_other_analyses(kept)
        data_of_runs.append(run_data(run, 1 / len(runs)))
    return {
        "about": run_description(runs),
        "provenance": provenance(runs),
        # The x-axis offers only the cost measures that at least one run has recorded. Supervised
        # training, for example, generates no responses.
        "costs": {
            cost: label
            for cost, label in COSTS.items()
            if any(any(run.values(cost)) for run in runs)
        },
        "panels": [panel._asdict() for panel in filled_panels([run.metrics for run in runs])],
        "runs": data_of_runs,
        "compare": comparison and comparison_data(comparison, runs),
    }


def comparison_data(comparison: Comparison, runs: Sequence[Run]) -> dict[str, Any]:
    return {
        "parts": [part._asdict() for part in formats.parts(comparison)],
        "notes": formats.notes(comparison),
        "warnings": comparison.warnings,
        "score": comparison.validation and comparison.validation.title,
        "interval": interval_name(len(row.results) for row in comparison.rows),
        "curves": {column: curve_data(comparison, cost) for cost, column in COST_COLUMNS.items()},
        "differences": differing_settings(runs),
        "colors": variant_colors(comparison),
        "run_variants": run_variants(comparison, runs),
    }


def run_variants(comparison: Comparison, runs: Sequence[Run]) -> list[str | None]:
    """Returns the name of each run's variant, or None for a run that the table leaves out."""
    names = {
        result.run_dir.resolve(): row.name
        for row in comparison.rows
        for result in row.results
        if result.run_dir is not None
    }
    return [names.get(run.folder.resolve()) for run in runs]


def curve_data(comparison: Comparison, cost: str) -> list[dict[str, Any]]:
    """Returns the mean learning curve of each variant, with its interval."""
    data = []
    for row in comparison.rows:
        if comparison.validation and (
            curves := [*row.curves(comparison.validation, cost).values()]
        ):
            costs, scores, _ = mean_curve(curves)
            x, y, low, high = map(short_numbers, (costs, scores, *mean_band(curves)))
            data.append({"name": row.name, "x": x, "y": y, "low": low, "high": high})
    return data


def short_numbers(values: Iterable[float | None]) -> list[float | None]:
    """Rounds values to six significant digits. NaN, which JSON lacks, becomes None."""
    return [None if x is None or math.isnan(x) else float(f"{x:.6g}") for x in values]


def run_data(run: Run, page_share: float) -> dict[str, Any]:
    rollouts = rollout_data(run, page_share)
    status = read_status(run.folder)
    return {
        "name": run.name,
        "fork": run.fork and run.fork._asdict(),
        "part_weights": run.part_weights,
        "score": run.score(),
        "has_verdicts": run.has_verdicts,
        "status": {"state": status.state, "text": status.describe()},
        "metrics": {name: short_numbers(values) for name, values in run.metrics.items()},
        "incentives": incentive_data(run),
        "seconds": step_seconds(run),
        "ranks": rank_seconds(run.folder),
        "token_use": run.summary.get("token_fate"),
        "trained_prompts": trained_prompts(run),
        "budgets": budget_data(run, rollouts["prompts"]),
        "objective": objective_data(run),
        "rollouts": rollouts,
        # This comes last, since it names the files in which the other entries have found damage.
        "findings": [finding._asdict() for finding in diagnose(run)],
    }


def trained_prompts(run: Run) -> list[list[str]]:
    """Builds the table that shows how much of the data set a run has trained on.

    The first row covers all prompts, and each data source gets another row.

    The table is empty if `summary.json` lacks these statistics, or if the run was resumed after it
    was written.
    """
    figures = run.summary.get("prompts")
    last_step = max(run.values("rollout_step"), default=0)
    if not figures or run.summary.get("rollout_steps") != last_step:
        return []
    parts = [("all", figures), *figures.get("sources", {}).items()]
    return [[name, f"{x['trained']:,} of {x['total']:,}", *prompt_cells(x)] for name, x in parts]


def prompt_cells(figures: dict[str, Any]) -> list[str]:
    """Formats statistics on how evenly the prompts were used in training, as table cells.

    If known, each cell also gives the value that uniform sampling of prompts would give.
    """
    styles: dict[str, Callable[[float], str]] = {
        "trained_share": format_share,
        "max_times_trained": "{:,}".format,
        "top_tenth_share": "{:.0%}".format,
    }
    uniform = figures["uniform"]
    return [
        style(figures[name]) + (f" (uniform: {style(uniform[name])})" if uniform else "")
        for name, style in styles.items()
    ]


def run_description(runs: Sequence[Run]) -> str:
    """Returns one line that states the runs' seeds, total tokens and total time.

    For a single run, the line begins with the name of its directory.
    """
    tokens = sum(max(run.values("tokens"), default=0) for run in runs)
    seconds = sum(max(run.values("time/seconds"), default=0) for run in runs)
    parts = [
        f"seed {', '.join(dict.fromkeys(str(run.config.get('seed')) for run in runs))}",
        f"{tokens:,.0f} tokens in {seconds / 60:,.1f} min",
    ]
    return " · ".join([runs[0].name, *parts] if len(runs) == 1 else parts)


def provenance(runs: Sequence[Run]) -> list[str]:
    """Describes the hardware and software versions of the first run.

    If there is only one run, it adds the run's command line.
    """
    environment = runs[0].environment
    gpus = environment.get("gpus") or [f"{environment.get('cpus', '?')} CPU cores"]
    parts = [
        ", ".join(map(str, gpus)),
        f"torch {environment.get('packages', {}).get('torch', '?')}",
        f"commit {str(environment.get('commit') or 'unknown')[:9]}",
        f"written {datetime.now():%Y-%m-%d %H:%M}",
    ]
    command = shlex.join(map(str, environment.get("command", [])[1:]))
    return [" · ".join(parts), *([command] if command and len(runs) == 1 else [])]


def step_seconds(run: Run) -> dict[str, list[float]]:
    """Returns the seconds spent on each activity, for each row of metrics.csv.

    Activities that take less than 1% of the total time are left out.
    """
    seconds: dict[str, list[float]] = {}
    for column, phase in phase_columns(run.metrics).items():
        values = seconds.setdefault(phase_group(phase), [0.0] * len(run.metrics[column]))
        for i, value in enumerate(run.metrics[column]):
            values[i] = round(values[i] + (value or 0.0), 3)
    total = sum(map(sum, seconds.values()))
    return {name: values for name, values in seconds.items() if sum(values) >= 0.01 * total}


def objective_data(run: Run) -> dict[str, Any] | None:
    """Returns how strongly training weights a prompt, as a function of the prompt's accuracy.

    Returns None if the run has too few response groups.
    """
    weights = objective_if_known(run.folder)
    return weights and {
        name: None if values is None else [rounded(v) for v in values.tolist()]
        for name, values in weights._asdict().items()
    }


def budget_data(run: Run, prompts: dict[str, Any]) -> dict[str, Any]:
    """Collects the report's data on how the sampler allocated responses to prompts.

    The data also shows how accurate the sampler's estimates were.

    Args:
        prompts: the entry `prompts` of `rollout_data`, which has the questions by id.
    """
    allocations = [file for _, file in numbered_files(run.folder / "budgets", "plan")]
    latest = allocations[-1].read(allocations[-1].columns) if allocations else None
    steps = numbered_files(run.folder / "rollouts")
    data = {
        "steps": [step + 1 for step, _ in steps],
        "calibration": [],
        "by_pass_rate": budgets_by_pass_rate(allocations),
        "plan": [] if latest is None else explained_budgets(latest, prompts),
    }
    if run.has_verdicts:
        return data | accuracy_data(steps, allocations)
    return data | {"responses": count_by_reward([file for _, file in steps])}


def budgets_by_pass_rate(allocations: Sequence[StoredFile]) -> list[list[float]]:
    """Counts the prompts of all steps by estimated pass rate and number of responses.

    Each row is [estimated pass rate, budget, number of prompts]. Rates are rounded to 5%.
    """
    counts = Counter[tuple[float, int]]()
    for file in allocations:
        if "accept_rate" in file.columns:
            allocation = file.summary
            rates = np.round(20 * allocation["accept_rate"].to_numpy()) / 20
            budgets = allocation["budget"].to_numpy()
            counts.update(zip(rates.tolist(), budgets.tolist(), strict=True))
    return sorted([rate, budget, count] for (rate, budget), count in counts.items())


def accuracy_data(
    steps: Sequence[tuple[int, StoredFile]], allocations: Sequence[StoredFile]
) -> dict[str, Any]:
    """Counts each step's generated responses by their prompt's accuracy.

    It also compares the accuracies that the sampler predicted with the observed ones.
    """
    # Maps the rollout step from which they apply to the allocations that predict pass rates.
    predictions = {
        file.summary["rollout_step"][0].as_py(): file
        for file in allocations
        if "accept_rate" in file.columns and file.num_rows
    }
    starts = sorted(predictions)
    # Consecutive steps often share an allocation, which may cover the whole dataset.
    pass_rates = functools.lru_cache(maxsize=1)(predicted_pass_rates)
    pairs = []
    responses = np.zeros((len(ACCURACIES), len(steps)), int)
    for i, (step, file) in enumerate(steps):
        num_started = bisect_right(starts, step)
        predicted = pass_rates(predictions[starts[num_started - 1]]) if num_started else {}
        for group in step_groups(file):
            responses[accuracy_bin(group.num_correct, group.size), i] += group.num_generated
            if group.prompt_id in predicted:
                pairs.append((predicted[group.prompt_id], group.num_correct / group.size))
    return {
        "responses": dict(zip(ACCURACIES, responses.tolist(), strict=True)),
        "calibration": calibration(pairs),
    }


def predicted_pass_rates(allocation: StoredFile) -> dict[str, float]:
    table = allocation.summary
    return dict(zip(table["prompt_id"].to_pylist(), table["accept_rate"].to_pylist(), strict=True))


def count_by_reward(files: Sequence[StoredFile]) -> dict[str, list[int]]:
    """Bins each step's responses by reward, using the whole run's quartiles, lowest first.

    Responses without a score, and those that `extend_rollouts` added, are left out.
    """
    steps = [scored_rewards(file) for file in files]
    if not any(map(len, steps)):
        return {}
    quartiles = np.quantile(np.concatenate(steps), [0.25, 0.5, 0.75])
    edges = list(dict.fromkeys(float(f"{edge:.3g}") for edge in quartiles))
    # Rewards are stored as float32, in which 0.7 is slightly below 0.7.
    limits = np.minimum(edges, np.array(edges, np.float32))
    bins = [np.bincount(np.digitize(x, limits), minlength=len(edges) + 1) for x in steps]
    names = [f"{low:g} to {high:g}" for low, high in pairwise(edges)]
    names = [f"below {edges[0]:g}", *names, f"{edges[-1]:g} or more"]
    return dict(zip(names, np.transpose(bins).tolist(), strict=True))


def scored_rewards(file: StoredFile) -> NDArray[np.float64]:
    table = file.summary
    is_scored = own_mask(table) & ~has_verdict(table, "unverifiable")
    return np.asarray(table["reward"].to_numpy()[is_scored], float)


def accuracy_bin(num_correct: int, size: int) -> int:
    """Returns the index in `ACCURACIES` of a group's label, such as 0 for "none correct"."""
    if num_correct in (0, size):
        return 0 if num_correct == 0 else len(ACCURACIES) - 1
    return 1 if 2 * num_correct < size else 2


def calibration(pairs: Sequence[tuple[float, float]]) -> list[list[float]]:
    """Bins groups by estimated pass rate in steps of 0.1, for the calibration plot.

    Each row is [mean estimated pass rate, mean observed pass rate, number of groups].
    """
    if not pairs:
        return []
    estimated, observed = np.array(pairs).T
    bins = np.minimum(9, (estimated * 10).astype(int))
    means = (
        (estimated[bins == b].mean(), observed[bins == b].mean(), (bins == b).sum())
        for b in set(bins)
    )
    return sorted([round(float(value), 3) for value in row] for row in means)


def explained_budgets(allocation: pyarrow.Table, prompts: dict[str, Any]) -> list[list[Any]]:
    """Lists how many responses the sampler gave each prompt and why, largest count first.

    Each row is [number of responses, reason, question]. There are at most `MAX_BUDGETS` rows.
    """
    rows = []
    for row in allocation.sort_by([("budget", "descending")]).slice(0, MAX_BUDGETS).to_pylist():
        rows.append([row["budget"], budget_reason(row), budget_question(row, prompts)])
    return rows
