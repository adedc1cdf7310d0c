"""Plots the six main algorithms from this study's curves.csv, for the README:

python experiments/zoo_tiny/main_algorithms.py
"""

from dataclasses import replace
from pathlib import Path

from rlzoo.evaluation.report.comparison.figure import plot_comparison
from rlzoo.evaluation.report.comparison.figure_options import FigureOptions
from rlzoo.evaluation.report.comparison.results import Design
from rlzoo.evaluation.report.comparison.study_files import read_results
from rlzoo.evaluation.report.comparison.table import compare_results

FOLDER = Path(__file__).parent
NAMES = {
    "grpo": "GRPO",
    "raft": "RAFT",
    "raft_pp": "RAFT++",
    "reinforce_rej": "Reinforce-Rej",
    "ppo": "PPO",
    "iterative_dpo": "Iterative DPO",
}
TITLE = "The tiny policy (0.9M parameters) on arithmetic: means of three seeds, with 95% intervals"


def main() -> None:
    results = [
        replace(result, labels=(NAMES[result.labels[0]],))
        for result in read_results(FOLDER, ["algo"])
        if result.labels[0] in NAMES
    ]
    # GRPO is plotted first, since its solid line would hide that of Reinforce-Rej.
    results.sort(key=lambda result: result.labels != ("GRPO",))
    comparison = compare_results(results, Design(["algo"], "GRPO", title=TITLE))
    options = FigureOptions(2, "generated responses", "held-out accuracy (avg@8), %")
    figure = plot_comparison(comparison, options)
    figure.legends[0].remove()
    (axes,) = figure.axes
    names = [row.name for row in comparison.rows]
    axes.legend(axes.lines, names, loc="lower right", frameon=False, fontsize=8, handlelength=3)
    figure.set_figheight(3.2)
    figure.savefig(FOLDER / "main_algorithms.png", dpi=150)


if __name__ == "__main__":
    main()
