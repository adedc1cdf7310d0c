"""Writes the plots, advice and HTML report that `report=true` adds at the end of a run."""

import os
from collections.abc import Mapping
from pathlib import Path

from rlzoo.evaluation.report import html
from rlzoo.evaluation.report.diagnosis import diagnose
from rlzoo.evaluation.report.objective import objective_if_known, plot_objective
from rlzoo.evaluation.report.plots import plot_run
from rlzoo.evaluation.report.runs import read_run
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import PathText


@checked
class RunReport:
    """Creates the report of a run from the files in its run directory.

    It never executes the classes and functions that the run's settings name.
    """

    def __init__(self, run_dir: PathText | Path) -> None:
        self.run_dir = Path(run_dir)

    def plot(self, labels: Mapping[str, object]) -> None:
        """Plots `learning.png`, and `objective.png` if the run has enough response groups."""
        plot_run(self.run_dir, labels)
        if weights := objective_if_known(self.run_dir):
            plot_objective(self.run_dir, weights)

    def advice(self) -> str | None:
        """Describes the most serious problem that may have kept a run from improving.

        The text includes the fix. Returns None if no diagnosis rule finds such a problem.
        """
        findings = diagnose(read_run(self.run_dir))
        causes = [x for x in findings if x.is_cause]
        return f"{causes[0].title}. {causes[0].evidence} {causes[0].fix}" if causes else None

    def write_page(self) -> None:
        """Writes report.html, unless metrics.csv is unchanged since the last report."""
        rows = self.run_dir / "metrics.csv"
        page = self.run_dir / "report.html"
        if not rows.exists():
            return
        times = rows.stat().st_atime_ns, rows.stat().st_mtime_ns
        if page.exists() and page.stat().st_mtime_ns == times[1]:
            return
        html.write([self.run_dir], page)
        # Give report.html the timestamps of metrics.csv, so that equal times mean that the report
        # is up to date. Testing which file is newer would be unreliable, since the clocks of
        # machines differ.
        os.utime(page, ns=times)
        print(f"Report: {page}", flush=True)
