"""Plots the learning curves of a comparison, at the size at which a paper prints them."""

import math
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.lines import Line2D
from matplotlib.textpath import text_to_path
from matplotlib.ticker import EngFormatter, MaxNLocator

from rlzoo.evaluation.report.comparison.colors import COLORS, line_color, style_indices
from rlzoo.evaluation.report.comparison.curves import Curve, mean_band, mean_curve
from rlzoo.evaluation.report.comparison.figure_options import WIDTHS, FigureOptions
from rlzoo.evaluation.report.comparison.plotted_metric import plotted_metric
from rlzoo.evaluation.report.comparison.results import COST_NAMES, Labels
from rlzoo.evaluation.report.comparison.table import Comparison
from rlzoo.evaluation.statistics import interval_name

DPI = 300
POINTS = 8  # font size of all text
MARGIN = 0.6  # inches reserved beside the panels for the y-axis
# the width in inches of the short line beside each legend label, including its padding
HANDLE = 0.55
# Each of the first 35 plotted lines has a unique combination of marker and dash pattern.
MARKERS = "os^DvPX"
DASHES = ("-", "--", "-.", ":", (0, (5, 1, 1, 1, 1, 1)))


@rc_context({"font.size": POINTS, "axes.linewidth": 0.6, "text.parse_math": False})
def plot_comparison(comparison: Comparison, options: FigureOptions) -> Figure:
    """Plots the mean curve of each variant, in panels that share their scales.

    There is one panel for each cell, which is a set of variants that differ only in their last
    label.

    Raises:
        UserError: there are no curves.
    """
    metric = plotted_metric(comparison, options.metric)
    cells = dict[Labels, dict[str, list[Curve]]]()
    for labels, curves in metric.curves.items():
        cells.setdefault(labels[:-1], {})[labels[-1]] = curves
    names = {name for cell in cells.values() for name in cell}
    styles = {name: line_style(i) for name, i in style_indices(comparison).items() if name in names}
    columns = options.columns or (1 if len(cells) == 1 and len(names) <= len(COLORS) else 2)
    figure = Figure(figsize=(WIDTHS[columns], 1), dpi=DPI, layout="constrained")
    FigureCanvasAgg(figure)  # The figure needs a canvas to measure the size of text.
    xlabel = options.xlabel or COST_NAMES[comparison.against]
    ylabel = options.ylabel or metric.label
    panels = add_panels(figure, [", ".join(cell) for cell in cells], 2 * columns, xlabel, ylabel)
    for axes, cell in zip(panels, cells.values(), strict=True):
        for name, curves in cell.items():
            plot_variant(axes, curves, styles[name], min(0.13, 0.5 / len(cell)))
    if metric.is_percent:
        low, high = panels[0].get_ylim()
        panels[0].set_ylim(max(low, -1), min(high, 101))
    shaded = interval_name(len(curves) for cell in cells.values() for curves in cell.values())
    remarks = [f"shaded: {shaded}"] if shaded else []
    if absent := [row.name for row in comparison.rows if row.labels not in metric.curves]:
        remarks.append(f"no values: {'; '.join(absent)}")
    add_legend(figure, styles, "; ".join(remarks))
    if title := comparison.design.title:
        text = figure.suptitle(wrap(title, figure.get_figwidth() - 0.2), fontsize=POINTS)
        add_height(figure, text_height(text.get_text()))
    return figure


def add_panels(
    figure: Figure, titles: Sequence[str], max_in_row: int, xlabel: str, ylabel: str
) -> list[Axes]:
    """Adds a grid of labelled panels, and sets the figure's height to fit them."""
    num_rows = math.ceil(len(titles) / max_in_row)
    num_columns = math.ceil(len(titles) / num_rows)
    height = min(2.6, max(1.4, 0.55 * figure.get_figwidth() / num_columns))
    ylabel = wrap(ylabel, height)
    width = (figure.get_figwidth() - MARGIN - text_height(ylabel)) / num_columns
    xlabel = wrap(xlabel, width)
    titles = [wrap(title, width) for title in titles]
    panels = list[Axes]()
    for i, title in enumerate(titles):
        first = panels[0] if panels else None
        axes = figure.add_subplot(num_rows, num_columns, i + 1, sharex=first, sharey=first)
        is_left = i % num_columns == 0
        is_lowest = i + num_columns >= len(titles)
        axes.set_title(title, fontsize=POINTS)
        axes.set(xlabel=xlabel if is_lowest else "", ylabel=ylabel if is_left else "")
        axes.tick_params(labelleft=is_left, labelbottom=is_lowest, labelsize=POINTS, length=2)
        ticks = MaxNLocator(3 if width < 2 else 5, steps=[1, 2, 4, 5, 10], integer=True)
        axes.xaxis.set_major_locator(ticks)
        axes.xaxis.set_major_formatter(EngFormatter(sep=""))
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25, linewidth=0.5)
        panels.append(axes)
    row_height = height + max(map(text_height, titles)) + 0.15
    # If the last row is incomplete, the row above it also shows x-axis labels.
    num_labelled = 2 if len(titles) % num_columns else 1
    figure.set_figheight(num_rows * row_height + num_labelled * (text_height(xlabel) + 0.2))
    return panels


def line_style(index: int) -> dict[str, Any]:
    return {
        "color": line_color(index),
        "marker": MARKERS[index % len(MARKERS)],
        "linestyle": DASHES[index % len(DASHES)],
        "linewidth": 1.1,
        "markersize": 3.2,
    }


def plot_variant(axes: Axes, curves: Sequence[Curve], style: dict[str, Any], alpha: float) -> None:
    costs, scores, _ = mean_curve(curves)
    axes.plot(costs, scores, markevery=math.ceil(len(costs) / 10), **style)
    low, high = mean_band(curves)
    axes.fill_between(costs, low, high, color=style["color"], alpha=alpha, linewidth=0)


def add_legend(figure: Figure, styles: Mapping[str, dict[str, Any]], title: str) -> None:
    """Adds a legend below the panels, in as many columns as fit."""
    width = figure.get_figwidth() - 0.2
    labels = [wrap(name, width - HANDLE) for name in styles]
    legend = figure.legend(
        [Line2D([], [], **style) for style in styles.values()],
        labels,
        loc="outside lower center",
        ncols=max(1, int(width / (max(map(text_width, labels)) + HANDLE))),
        title=wrap(title, width),
        frameon=False,
        handlelength=2.8,
        columnspacing=1.2,
    )
    add_height(figure, legend.get_window_extent().height / figure.dpi)


def add_height(figure: Figure, inches: float) -> None:
    figure.set_figheight(figure.get_figheight() + inches + 0.1)


def text_height(text: str) -> float:
    """Returns the height of a text in inches."""
    return len(text.splitlines()) * 1.25 * POINTS / 72


def text_width(text: str) -> float:
    """Returns the width of a text's longest line in inches."""
    font = FontProperties(size=POINTS)
    sizes = (text_to_path.get_text_width_height_descent(x, font, False) for x in text.splitlines())
    return max((width for width, _, _ in sizes), default=0.0) / 72


def wrap(text: str, inches: float) -> str:
    """Wraps a text into lines that are at most `inches` wide."""
    lines = text
    while (width := text_width(lines)) > inches:
        num_letters = int(max(map(len, lines.splitlines())) * inches / width)
        if num_letters < 1:
            break
        lines = textwrap.fill(text, num_letters)
    return lines
