"""What `report=true` adds to the end of a run: pictures, advice and the page."""

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from rlzoo.report import html
from rlzoo.report.diagnosis import diagnose
from rlzoo.report.objective import objective_if_known, plot_objective
from rlzoo.report.plots import plot_run
from rlzoo.report.runs import read_run

log = logging.getLogger(__name__)

NO_CAUSES = (  # ends of titles of findings that do not explain why a run has not improved
    "has not improved",
    "has not risen",
    "may be noise",
    "is slow",
    "are damaged",
)


class RunReport(NamedTuple):
    """The report of a run."""

    run_dir: Path

    def plot(self, cfg: Mapping[str, Any], labels: Mapping[str, object]) -> None:
        """Writes `learning.png`, and `objective.png` if there are enough groups."""
        plot_run(self.run_dir, labels)
        if weights := objective_if_known(self.run_dir, cfg):
            plot_objective(self.run_dir, weights)

    def advice(self) -> str | None:
        """The worst problem of a run that has not improved, with its fix; None if no rule finds
        one."""
        findings = diagnose(read_run(self.run_dir))
        causes = [x for x in findings if x.level != "good" and not x.title.endswith(NO_CAUSES)]
        return f"{causes[0].title}. {causes[0].evidence} {causes[0].fix}" if causes else None

    def write_page(self) -> None:
        """Writes report.html if the run has progressed since the last one. An error is only
        logged."""
        rows = self.run_dir / "metrics.csv"
        page = self.run_dir / "report.html"
        if not rows.exists():
            return
        times = rows.stat().st_atime_ns, rows.stat().st_mtime_ns
        if page.exists() and page.stat().st_mtime_ns == times[1]:
            return
        try:
            html.write([self.run_dir], page)
            os.utime(page, ns=times)  # clocks of machines differ: later does not mean newer
            print(f"Report: {page}", flush=True)
        except Exception as error:
            log.warning("report.html could not be written: %s: %s", type(error).__name__, error)
