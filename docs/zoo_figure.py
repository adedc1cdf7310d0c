"""Measures the main algorithms and the variants of GRPO, and plots docs/images/zoo.png:

python docs/zoo_figure.py
"""

import pkgutil
from functools import cache
from pathlib import Path
from typing import Any

from matplotlib import rc_context
from matplotlib.figure import Figure, SubFigure

from rlzoo.config.composition import compose_node
from rlzoo.testing import explain_algorithm
from rlzoo.testing.explanation.figure import STYLE, add_legend, plot_panel
from rlzoo.testing.explanation.measurements import Curves

FILE = Path(__file__).parent / "images" / "zoo.png"
SECTIONS = {
    "The six main algorithms": "grpo raft raft_pp reinforce_rej iterative_dpo ppo".split(),
    "Variants of GRPO": "dr_grpo dapo gspo cispo sapo dppo".split(),
}
PANELS = ("pass_rate", "ratio")
# Without a dual clip the push has no bound, so the axes end here.
MAX_PUSH = 5.4
# The examples of an explanation set these arguments, or do not use them.
NOT_PASSED = "policy optimizer scheduler lr temperature max_response_tokens pad_token_id".split()


@cache
def measure_preset(name: str) -> Curves:
    """Returns the curves of `algo=NAME`."""
    node = compose_node("algo", name)
    arguments: dict[str, Any] = {str(key): node[key] for key in node if key not in NOT_PASSED}
    cls = pkgutil.resolve_name(arguments.pop("_target_"))
    curves = explain_algorithm(cls, beside=None, **arguments).behavior.curves
    assert curves is not None, f"{name} has no table"
    return curves


def plot_section(section: SubFigure, title: str, curves: dict[str, Curves], grpo: Curves) -> None:
    section.suptitle(title, x=0.005, ha="left", fontweight="bold", fontsize=10)
    rows = section.subplots(
        len(PANELS), len(curves), sharey="row", squeeze=False, height_ratios=(1, 1.25)
    )
    for row, panel in zip(rows, PANELS, strict=True):
        for axes, measured in zip(row, curves.values(), strict=True):
            plot_panel(axes, panel, measured, grpo)
        limit = min(MAX_PUSH, max(map(abs, row[0].get_ylim())))
        row[0].set_ylim(-limit, limit)
        row[0].set_ylabel("push on a token")
    for axes, name in zip(rows[0], curves, strict=True):
        axes.set_title(name, family="monospace", fontsize=9.5)


@rc_context(STYLE)
def main() -> None:
    grpo = measure_preset("grpo")
    figure = Figure(figsize=(9.6, 8), dpi=150, layout="constrained")
    sections = figure.subfigures(len(SECTIONS), 1, squeeze=False, hspace=0.04)[:, 0]
    for section, (title, names) in zip(sections, SECTIONS.items(), strict=True):
        plot_section(section, title, {name: measure_preset(name) for name in names}, grpo)
    add_legend(figure, "grpo")
    figure.savefig(FILE, dpi="figure")


if __name__ == "__main__":
    main()
