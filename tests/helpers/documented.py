"""Checks, once at the end of the session, that rlzoo/logs/files.yaml and rlzoo/logs/metrics.yaml
declare all files and columns that the runs of the tests have written."""

import csv
import os
import re
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest

from docs.generators.files import declared_names
from rlzoo.logs.metric_table import PLACEHOLDER, metric_table

LIST = "RLZOO_TESTS_OUTPUTS"  # variable with the file that all processes add names to


def outputs_of(run_dir: Path) -> Iterator[str]:
    """The files of a run, its metrics and the columns of its responses, each after its kind.

    A file that is being written, as by the heartbeat of a run that goes on or was killed, counts
    under the name that it will have.
    """
    paths = [path for path in run_dir.glob("*") if not path.name.startswith(".")]
    yield from (f"file {path.name.removesuffix('.partial')}" for path in paths)
    for table in ("metrics.csv", "ledger.csv"):
        if (run_dir / table).is_file():
            with (run_dir / table).open() as file:
                yield from (f"metric {name}" for name in next(csv.reader(file)))
    for path in [*run_dir.glob("rollouts/*.parquet"), *run_dir.glob("validation/*.parquet")]:
        with suppress(pyarrow.ArrowInvalid):  # a test has damaged it
            yield from (f"column {name}" for name in pyarrow.parquet.read_schema(path).names)


def note_outputs(run_dir: Path) -> None:
    """Adds the outputs of a run to what is checked."""
    with open(os.environ.get(LIST, os.devnull), "a") as file:
        file.write("".join(f"{name}\n" for name in {*outputs_of(run_dir)}))


def undeclared(outputs: Iterable[str]) -> list[str]:
    """The results of `outputs_of` that no declaration stands for."""
    metrics = [metric for section in metric_table().sections.values() for metric in section]
    names = [
        *(f"file {name.removesuffix('/')}" for name in declared_names("Run directory")),
        *(f"metric {name}" for metric in metrics for name in metric.names),
        *(f"column {name}" for name in declared_names("Columns of rollout files")),
    ]
    patterns = (".+".join(map(re.escape, PLACEHOLDER.split(name))) for name in names)
    declared = re.compile("|".join(patterns))
    return sorted({name for name in outputs if not declared.fullmatch(name)})


class OutputCheck:
    """The plugin of the process that reports the results."""

    def __init__(self) -> None:
        self.file = tempfile.NamedTemporaryFile("r", prefix="rlzoo-outputs-")
        self.undocumented: list[str] = []
        os.environ[LIST] = self.file.name

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        with self.file:
            self.undocumented = undeclared(self.file.read().splitlines())
        if self.undocumented:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.undocumented:
            terminalreporter.write_line(
                f"FAILED: declare {self.undocumented} in rlzoo/logs/files.yaml or"
                " rlzoo/logs/metrics.yaml, and run `python docs/generate.py`",
                red=True,
            )
