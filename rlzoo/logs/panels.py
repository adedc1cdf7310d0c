"""Selects which metrics the run report, its figures and TensorBoard show as charts."""

import math
import re
from collections.abc import Iterable, Mapping, Sequence

from rlzoo.logs.loggers import AVG, VAL_REWARD
from rlzoo.logs.metric_table import Panel, is_built_in, metric_table

# The columns that can be the x-axis of a chart, with their axis labels.
COSTS = {
    "responses": "responses generated",
    "tokens": "tokens generated",
    "updates": "updates",
    "time/seconds": "seconds",
    "rollout_step": "rollout steps",
}
# Maps each choice of x-axis, such as "seconds", to its column in metrics.csv.
COST_COLUMNS = {column.removeprefix("time/"): column for column in COSTS}


# The values of each column of metrics.csv. An empty cell is None or NaN.
Metrics = Mapping[str, Iterable[float | None]]

# This many built-in charts are shown before the charts of the user's own metrics.
NUM_LEADING = 3
# These `time/` columns of metrics.csv do not measure a single phase of the run, such as sampling or
# training.
NOT_PHASES = ("seconds", "tokens_per_second", "training_tflops", "mfu", "idle_share")


def phase_columns(names: Iterable[str]) -> dict[str, str]:
    """Maps each column that holds a phase's seconds to the name of that phase.

    An example is {"time/training": "training"}.
    """
    phases = (name.removeprefix("time/") for name in names if name.startswith("time/"))
    return {f"time/{phase}": phase for phase in phases if phase not in NOT_PHASES}


def phase_group(phase: str) -> str:
    """Returns the category of a timed phase, such as "validation" for "sampling/val"."""
    name, _, stream = phase.partition("/")
    if name == "gathering":
        return "waiting for other ranks"
    if stream == "val" or name == "validating":
        return "validation"
    if name in ("sampling", "verifying", "waiting"):
        return "generation"
    return "training" if name in ("training", "scoring", "teacher") else "other"


def tensorboard_layout() -> dict[str, dict[str, list[object]]]:
    """Returns the charts in the layout format of TensorBoard's custom scalars."""
    panels = metric_table().panels
    # TensorBoard matches a pattern against the start of a name, so each must mark its end.
    charts = {panel.title: [f"{pattern}$" for pattern in panel.columns] for panel in panels}
    return {"rlzoo": {title: ["Multiline", patterns] for title, patterns in charts.items()}}


def filled_panels(runs: Sequence[Metrics]) -> list[Panel]:
    """Returns the charts that have data, with column patterns expanded to column names.

    The reward chart is left out if the reward equals the accuracy. Other charts, except the
    accuracy, are left out if their values never vary, such as the budgets of `sampler=uniform`.
    Each column that the user has logged gets its own chart.

    Args:
        runs: the columns of each run.
    """
    names = dict.fromkeys(name for run in runs for name in run)
    panels = []
    for panel in metric_table().panels:
        columns = {
            name: label.format(*match.groups())
            for pattern, label in panel.columns.items()
            for name in names
            if (match := re.fullmatch(pattern, name))
        }
        if columns and not is_superfluous(panel.title, [*columns], runs):
            panels.append(panel._replace(columns=columns))
    custom = [Panel(name, "", {name: name}) for name in names if not is_built_in(name)]
    return [*panels[:NUM_LEADING], *custom, *panels[NUM_LEADING:]]


def is_superfluous(title: str, columns: Sequence[str], runs: Sequence[Metrics]) -> bool:
    if title == "Reward":
        return all(map(reward_is_accuracy, runs))
    values = [value for run in runs for name in columns for value in finite(run.get(name, ()))]
    return title != "Accuracy" and len(values) > len(columns) and len({*values}) == 1


def reward_is_accuracy(run: Metrics) -> bool:
    ks = [name for name in run if re.fullmatch(rf"{AVG}\d+", name)]
    return "accept_rate" in run and (
        finite(run.get("reward", ())) == finite(run["accept_rate"])
        and (len(ks) != 1 or finite(run.get(VAL_REWARD, ())) == finite(run[ks[0]]))
    )


def finite(values: Iterable[float | None]) -> list[float]:
    """Returns the finite values, rounded to six significant digits."""
    return [float(f"{x:.6g}") for x in values if x is not None and math.isfinite(x)]
