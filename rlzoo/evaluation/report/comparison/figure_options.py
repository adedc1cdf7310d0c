"""The metric, size and labels of a comparison's figure, and their flags, without matplotlib."""

import argparse
from typing import NamedTuple

WIDTHS = {1: 3.25, 2: 6.75}  # inches of one column and of both, as in ICML's style


class FigureOptions(NamedTuple):
    """None chooses by the comparison."""

    columns: int | None = None
    xlabel: str | None = None
    ylabel: str | None = None
    metric: str | None = None


def add_figure_arguments(parser: argparse.ArgumentParser) -> None:
    """The flags for `FigureOptions`."""
    parser.add_argument(
        "--columns", type=int, choices=WIDTHS, help="width of the figure, in columns of a paper"
    )
    parser.add_argument(
        "--metric",
        help="what the figure shows: pass@K, entropy, kl or a column of metrics.csv; default: the"
        " validation score",
    )
    parser.add_argument("--xlabel", help="of the figure")
    parser.add_argument("--ylabel", help="of the figure")
