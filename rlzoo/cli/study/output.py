"""Collects a study's results, and writes the comparison table, a plot and report.html."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from threading import Lock

from rlzoo.cli.study.drift import has_drift, read_drift
from rlzoo.cli.study.evaluation import Evaluation
from rlzoo.cli.study.initial import has_initial_weights, share_initial_models
from rlzoo.cli.study.settings import repeated_settings
from rlzoo.cli.study.variants import Job, Study, Variant
from rlzoo.evaluation.report import html
from rlzoo.evaluation.report.comparison.figure import DPI, plot_comparison
from rlzoo.evaluation.report.comparison.figure_options import FigureOptions
from rlzoo.evaluation.report.comparison.folders import read_result
from rlzoo.evaluation.report.comparison.formats import format_comparison
from rlzoo.evaluation.report.comparison.measurements import DRIFT
from rlzoo.evaluation.report.comparison.results import Labels, Result
from rlzoo.evaluation.report.comparison.study_files import (
    INDEX,
    STORED_WARNINGS,
    StudyIndex,
    read_index,
    read_results,
    write_results,
)
from rlzoo.evaluation.report.comparison.table import Comparison, compare_results
from rlzoo.evaluation.report.comparison.warning_notes import warning_notes
from rlzoo.evaluation.report.plots import save_figure
from rlzoo.evaluation.tables import SUFFIXES, latex_document
from rlzoo.launch.summary import report_may_fail
from rlzoo.logs.status import has_ended
from rlzoo.utils.own_files import require_own, write_text

FIGURES = ("figure.png", "figure.pdf")


def check_folders(folder: Path, runs: Path) -> None:
    """Raises a UserError if the results of a study would overwrite files of the user."""
    tables = [f"table.{suffix}" for suffix in SUFFIXES.values()]
    require_own(folder, [INDEX, "results.csv", "curves.csv", STORED_WARNINGS, *tables, *FIGURES])
    require_own(runs, [INDEX, "report.html"], "--runs")


@dataclass
class StudyOutput:
    study: Study
    jobs: Sequence[Job]  # all jobs of the study, finished or not
    folder: Path  # the folder that contains variants.yaml
    runs: Path  # the folder that contains the run directories
    evaluation: Evaluation | None
    figure: FigureOptions
    results: dict[tuple[Labels, int | None], Result] = field(default_factory=dict)
    # Lets only one thread at a time add a run's results, since the threads share the global
    # settings of transformers.
    lock: Lock = field(default_factory=Lock)
    # Identifies the warnings that were already printed, so that each is printed once.
    printed_warnings: set[str] = field(default_factory=set)
    has_figure: bool = False
    # Maps each job to the one whose directory has the evaluation of their initial model.
    initial_owners: dict[Job, Job] = field(default_factory=dict)

    def position(self, key: tuple[Labels, int | None]) -> tuple[int, int]:
        """Returns a sort key that orders runs by variant, as in variants.yaml, then by seed."""
        labels, seed = key
        variants = [*(variant.values for variant in self.study.variants), labels]
        return variants.index(labels), seed or 0

    def index(self) -> StudyIndex:
        jobs = sorted(self.jobs, key=lambda job: self.position(job.key))
        runs = {job.name: job.variant.values for job in jobs}
        if self.evaluation is None:
            return StudyIndex(self.study.design, runs)
        folder = self.evaluation._replace(is_initial=True).folder
        initial = {job.name: f"{x.name}/{folder}" for job, x in self.initial_owners.items()}
        return StudyIndex(
            self.study.design, runs, self.evaluation.folder, self.evaluation.suites, initial
        )

    def find_initial_models(self) -> list[Job]:
        """Updates `initial_owners`, and returns those whose initial model is to be evaluated."""
        if self.evaluation is None:
            return []
        self.initial_owners = share_initial_models(self.jobs, self.runs, self.evaluation)
        initial = self.evaluation._replace(is_initial=True)
        owners = dict.fromkeys(self.initial_owners.values())
        for job in owners:
            initial.forget_other_request(self.runs / job.name)
        missing = [job for job in owners if not initial.is_done(self.runs / job.name)]
        return [job for job in missing if has_initial_weights(self.runs / job.name)]

    def read_stored(self, without: Sequence[Job], renewed: Sequence[Variant]) -> None:
        """Loads earlier results from the study's CSV files, skipping the jobs in `without`.

        Benchmark scores are dropped if they come from an evaluation with other settings.

        Args:
            renewed: variants whose stored results are skipped, for all seeds.
        """
        stored = read_index(self.folder)
        evaluations = {stored.evaluation if stored else None, self.index().evaluation} - {None}
        for result in read_results(self.folder, self.study.axes):
            if any(result.labels == variant.values for variant in renewed):
                continue
            if len(evaluations) > 1:
                result.benchmarks = {}
                result.initial = {}
                result.evaluation_warnings = []
            self.results[result.labels, result.seed] = result
        for job in without:
            self.results.pop(job.key, None)

    def read_runs(self) -> None:
        """Loads the results of all finished run directories, as `rlzoo report` reads them."""
        self.find_initial_models()
        self.index().write(self.runs)
        for job in self.jobs:
            if has_ended(run_dir := self.runs / job.name):
                if self.evaluation:
                    self.evaluation.forget_other_request(run_dir)
                self.results[job.key] = read_result(run_dir, job.variant.values)

    def lacks(self, job: Job) -> bool:
        """Returns whether a job still needs training, evaluation or its entropy/KL measurement."""
        run_dir = self.runs / job.name
        if not has_ended(run_dir):
            return job.key not in self.results
        lacks_drift = self.study.drift and not has_drift(run_dir)
        return lacks_drift or not (self.evaluation is None or self.evaluation.is_done(run_dir))

    def add(self, job: Job, run_dir: Path) -> None:
        """Adds a finished run to the study's output files. Several threads may call it."""
        with self.lock:
            if self.study.drift:
                with report_may_fail(str(run_dir / DRIFT)):
                    read_drift(run_dir, repeated_settings(job.variant, job.seed))
            self.results[job.key] = read_result(run_dir, job.variant.values)
            self.write()
            # Print warnings only while other runs are unfinished. After the last run, the final
            # table is printed at once, and it lists all warnings. The last jobs are the likeliest
            # to be unfinished, and checking a finished one reads its files.
            if any(map(self.lacks, reversed(self.jobs))):
                self.print_new_warnings([self.results[job.key]])

    def print_new_warnings(self, results: Sequence[Result]) -> None:
        """Prints the warnings of `results` that have not been printed yet."""
        for key, note in warning_notes(results).items():
            if key not in self.printed_warnings:
                self.printed_warnings.add(key)
                print(note, flush=True)

    def write(self) -> Comparison:
        results = [self.results[key] for key in sorted(self.results, key=self.position)]
        write_results(self.folder, results, self.study.design)
        if not self.folder.samefile(self.runs):
            self.index()._replace(runs={}, initial={}).write(self.folder)
        comparison = compare_results(results, self.study.design)
        for kind, suffix in SUFFIXES.items():
            text = format_comparison(comparison, kind)
            text = latex_document(text) if kind == "latex" else text
            write_text(self.folder, f"table.{suffix}", text)
        with report_may_fail("The figure"):
            figure = plot_comparison(comparison, self.figure)
            for name in FIGURES:
                save_figure(figure, self.folder / name, DPI)
            self.has_figure = True
        return comparison

    def finish(self) -> None:
        """Writes the study's result tables, plot and report.html, and prints the final table."""
        # Rereads all finished runs, which also picks up the runs whose evaluation failed.
        self.read_runs()
        if not self.results:
            return
        comparison = self.write()
        print(f"\n{format_comparison(comparison, 'markdown')}")
        files = "Table (table.md, table.tex, table.csv)"
        print(f"{files} {'and figure are' if self.has_figure else 'is'} in {self.folder}.")
        if ended := [*filter(has_ended, (self.runs / name for name in self.index().runs))]:
            with report_may_fail("report.html"):
                page = html.write(ended, self.runs / "report.html", comparison=comparison)
                print(f"Report for all runs: {page}")
