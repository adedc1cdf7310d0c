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
    """Where and how a column is drawn."""

    panel: str
    label: str
    position: int = 1
    omit: str | None = None


class Metric(NamedTuple):
    """Columns with one explanation: a row of a table in docs/reference/metrics.md."""

    names: Sequence[str]
    meaning: str
    curves: Mapping[str, Curve]  # by the name of the column


class Panel(NamedTuple):
    """A chart of some columns of metrics.csv."""

    title: str
    unit: str
    columns: Mapping[str, str]  # label by regular expression; {} is its group, the k of avg@k
    scale: float = 1.0


class MetricTable(NamedTuple):
    """The contents of metrics.yaml."""

    sections: Mapping[str, Sequence[Metric]]  # by heading
    notes: Mapping[str, str]  # on a whole section, by its heading
    panels: Sequence[Panel]
    built_in: re.Pattern[str]  # matches the names of all columns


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
    """The panels, each with the curves that the metrics put into it."""
    curves = [item for metric in metrics for item in metric.curves.items()]
    columns: dict[str, dict[str, str]] = {title: {} for title in panels}
    for name, curve in sorted(curves, key=lambda item: item[1].position):
        exception = f"(?!{curve.omit}$)" if curve.omit else ""
        columns[curve.panel][exception + name_pattern(name)] = curve.label
    return [Panel(title, columns=columns[title], **fields) for title, fields in panels.items()]


def name_pattern(name: str) -> str:
    """The regular expression for a name of the table, with a group for each placeholder."""
    return PLACEHOLDER.sub(lambda word: f"({NARROW_PLACEHOLDERS.get(word[0], '.+')})", name)


def is_built_in(column: str) -> bool:
    """Whether a column of metrics.csv is rlzoo's, and not one that a user has logged."""
    return metric_table().built_in.fullmatch(column) is not None
