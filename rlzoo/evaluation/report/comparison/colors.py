"""Chooses the color of each variant, for the figure and for the HTML report."""

from rlzoo.evaluation.report.comparison.table import Comparison

# The first color, black, is for the reference variant. Any two of these differ in brightness.
COLORS = ("#000000", "#e69f00", "#0072b2", "#e0563f", "#3b1f7a", "#8fd6b4")
PALETTE = (*COLORS, "#d162a4", "#2f9e5b", "#8c6a56", "#22a7b5")


def style_indices(comparison: Comparison) -> dict[str, int]:
    """Numbers the labels of the last axis, beginning with the reference.

    Variants without a curve count too, so that a color does not depend on the plotted metric.
    """
    names = dict.fromkeys(row.labels[-1] for row in comparison.rows)
    ordered = sorted(names, key=lambda name: name != comparison.reference)
    return {name: index for index, name in enumerate(ordered)}


def line_color(index: int) -> str:
    return PALETTE[index % len(PALETTE)]


def variant_colors(comparison: Comparison) -> dict[str, str]:
    """Maps the name of each row of the table to its color."""
    indices = style_indices(comparison)
    return {row.name: line_color(indices[row.labels[-1]]) for row in comparison.rows}
