"""Reads metrics.yaml: the columns that rlzoo writes, their meanings, and their charts."""

import functools
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import yaml

PLACEHOLDER = re.compile(r"[A-Z]+|\.\.\.")
NARROW_PLACEHOLDERS = {"K": r"\d+", "PART": "[^/]+", "SUITE": "[^/]+", "TASK": r"\w+"}


class Curve(NamedTuple):
    """Describes how a metric is plotted: its chart, its label and its order in the chart."""

    panel: str
    label: str
    position: int = 1
    omit: str | None = None


class Metric(NamedTuple):
    """Metric columns that share one explanation, and one row in docs/reference/metrics.md."""

    names: Sequence[str]
    meaning: str
    curves: Mapping[str, Curve]  # how each column is plotted, by the column's name


class Panel(NamedTuple):
    """A chart of some columns of metrics.csv."""

    title: str
    unit: str
    # Maps a regular expression for column names to the curve's label. A {} in the label is replaced
    # by the matched group, such as the k of avg@k.
    columns: Mapping[str, str]
    scale: float = 1.0


class MetricTable(NamedTuple):
    """The contents of metrics.yaml."""

    sections: Mapping[str, Sequence[Metric]]  # maps each section heading to its metrics
    notes: Mapping[str, str]  # maps a section's heading to a note on that section
    panels: Sequence[Panel]
    built_in: re.Pattern[str]  # matches the name of every column that rlzoo writes


@functools.cache
def metric_table() -> MetricTable:
    table = yaml.safe_load(Path(__file__).with_name("metrics.yaml").read_text("utf-8"))
    sections = {
        heading: [read_metric(row) for row in rows] for heading, rows in table["sections"].items()
    }
    metrics = [metric for section in sections.values() for metric in section]
    names = [name for metric in metrics for name in metric.names]
    built_in = re.compile("|".join(map(name_pattern, [*names, *table["reserved"]])))
    return MetricTable(sections, table["notes"], read_panels(table["panels"], metrics), built_in)


def read_metric(row: Mapping[str, Any]) -> Metric:
    curves = {name: Curve(**fields) for name, fields in row.get("curves", {}).items()}
    return Metric(row["names"], row["meaning"], curves)


def read_panels(panels: Mapping[str, Any], metrics: Sequence[Metric]) -> list[Panel]:
    """Builds the charts of metrics.yaml, and adds each metric's curves to them."""
    curves = [item for metric in metrics for item in metric.curves.items()]
    columns: dict[str, dict[str, str]] = {title: {} for title in panels}
    for name, curve in sorted(curves, key=lambda item: item[1].position):
        exception = f"(?!{curve.omit}$)" if curve.omit else ""
        columns[curve.panel][exception + name_pattern(name)] = curve.label
    return [Panel(title, columns=columns[title], **fields) for title, fields in panels.items()]


def name_pattern(name: str) -> str:
    """Converts a name in metrics.yaml to a regular expression, with a group per placeholder."""
    return PLACEHOLDER.sub(lambda word: f"({NARROW_PLACEHOLDERS.get(word[0], '.+')})", name)


def is_built_in(column: str) -> bool:
    """Returns whether a column of metrics.csv is written by rlzoo, and not by the user's code."""
    return metric_table().built_in.fullmatch(column) is not None
