"""Checks, once at the end of the session, that the manual explains all files and columns that the
runs of the tests have written.

`python -m tests.helpers.documented` writes the tables of columns in docs/output.md from the table
of metrics.
"""

import csv
import os
import re
import tempfile
from pathlib import Path

import pytest

from rlzoo.logs.metric_table import metric_table

DOCS = Path(__file__).parents[2] / "docs"
LIST = "RLZOO_TESTS_OUTPUTS"  # variable with the file that all processes add names to

OUTPUT = DOCS / "output.md"
COLUMN_ROWS = re.compile(r"^(\| column \| (?:meaning|counts) \|\n\|---\|---\|\n)(?:\|.*\n)*", re.M)
HEADING = re.compile(r"^(?:## |\*\*)([^*\n]+)", re.M)


def with_generated_tables(page: str) -> str:
    """The text of docs/output.md with each section of the table of metrics under its heading."""
    sections = dict(metric_table().sections)

    def table(match: re.Match[str]) -> str:
        heading = HEADING.findall(page[: match.start()])[-1]
        rows = [f"| `{'`, `'.join(x.names)}` | {x.meaning} |\n" for x in sections.pop(heading)]
        return match[1] + "".join(rows)

    generated = COLUMN_ROWS.sub(table, page)
    assert not sections, f"docs/output.md has no table under {[*sections]}"
    return generated


def note_outputs(run_dir: Path) -> None:
    """Adds the files of a run, and the columns of its tables, to what is checked.

    A file that is being written, as by the heartbeat of a run that goes on or was killed, counts
    under the name that it will have.
    """
    paths = [path for path in run_dir.glob("*") if not path.name.startswith(".")]
    names = [path.name.removesuffix(".partial") for path in paths]
    for table in ("metrics.csv", "ledger.csv"):
        if (run_dir / table).is_file():
            with (run_dir / table).open() as file:
                names += next(csv.reader(file))
    with open(os.environ.get(LIST, os.devnull), "a") as file:
        file.write("".join(f"{name}\n" for name in names))


def documented_names() -> re.Pattern[str]:
    """The names in the first column of the tables of docs/output.md and docs/tools.md.

    Words in capitals stand for anything, and so does what follows `/...`.
    """
    pages = [(DOCS / name).read_text() for name in ("output.md", "tools.md")]
    cells = re.findall(r"^\| (`.*?) \|", "\n".join(pages), re.MULTILINE)
    names = [name.strip("/") for cell in cells for name in re.findall("`(.+?)`", cell)]
    return re.compile("|".join(re.sub(r"[A-Z]+|\\\.\\\.\\\.", ".+", re.escape(n)) for n in names))


class OutputCheck:
    """The plugin of the process that reports the results."""

    def __init__(self) -> None:
        self.file = tempfile.NamedTemporaryFile("r", prefix="rlzoo-outputs-")
        self.undocumented: list[str] = []
        os.environ[LIST] = self.file.name

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        with self.file:
            names = set(self.file.read().splitlines())
        pattern = documented_names()
        self.undocumented = sorted(name for name in names if not pattern.fullmatch(name))
        if self.undocumented:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.undocumented:
            message = f"FAILED: docs/output.md does not explain {self.undocumented}"
            terminalreporter.write_line(message, red=True)


if __name__ == "__main__":
    OUTPUT.write_text(with_generated_tables(OUTPUT.read_text()))
