"""`pytest --resume` leaves out the tests that have passed on the same code and packages.

Each result is written at once, so a session that is killed loses only the tests that were running.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

RESULTS = "build/test-results"  # has a folder for each fingerprint


def git_files(root: Path, *options: str) -> list[str]:
    listing = subprocess.run(["git", "ls-files", "-z", *options], cwd=root, capture_output=True)
    if listing.returncode != 0:
        raise pytest.UsageError(f"--resume needs a git checkout: {listing.stderr.decode()}")
    return os.fsdecode(listing.stdout).split("\0")


def fingerprint(root: Path) -> str:
    """A hash of the code, of Python's version and of the versions of the installed packages.

    Of the files that git does not track, only code counts, and so not the log of this session.
    """
    untracked = git_files(root, "--others", "--exclude-standard", "*.py", "*.yaml")
    names = sorted(name for name in [*git_files(root), *untracked] if (root / name).is_file())
    files = {name: hashlib.sha256((root / name).read_bytes()).hexdigest() for name in names}
    packages = sorted(path.name for path in Path(sysconfig.get_path("purelib")).glob("*-info"))
    return hashlib.sha256(repr((files, sys.version, packages)).encode()).hexdigest()[:16]


class LeaveOut:
    """The plugin of each process that collects tests."""

    def __init__(self, passed: set[str]) -> None:
        self.passed = passed

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self.passed])
        items[:] = [item for item in items if item.nodeid not in self.passed]


class Results:
    """The plugin of the process that reports the results.

    Attributes:
        passed, failed: the tests that have done so in any session. A test can be in both.
        skipped: the tests and files that this session has skipped.
        selected: the tests that this session is to run.
    """

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.file = folder / "results.txt"
        self.file.touch()
        text = self.file.read_bytes()
        self.initial_size = text.rfind(b"\n") + 1  # without a line that a kill has cut off
        os.truncate(self.file, self.initial_size)
        results = [line.split(" ", 1) for line in text[: self.initial_size].decode().splitlines()]
        self.passed_before = {test for outcome, test in results if outcome == "passed"}
        self.passed = set(self.passed_before)
        self.failed = {test for outcome, test in results if outcome == "failed"}
        self.failed_now: set[str] = set()
        self.skipped: set[str] = set()
        self.selected: set[str] = set()
        self.called: set[str] = set()  # `--setup-only` tears down tests that it has not called
        self.summary: list[str] = []

    def pytest_report_header(self) -> str:
        return f"{len(self.passed_before)} tests have passed on this code before: {self.file}"

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        # A worker that replaces a crashed one must collect the same tests.
        node.workerinput["passed"] = self.passed_before

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self.selected.update(ids)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self.selected.update(item.nodeid for item in session.items)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped:
            self.skipped.add(report.nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = report.nodeid
        if report.failed:
            self.failed.add(test)
            self.failed_now.add(test)
            self.write("failed", test)
        elif report.skipped:
            self.skipped.add(test)
        elif report.when == "call":
            self.called.add(test)
        elif report.when == "teardown" and test in self.called and test not in self.failed_now:
            self.passed.add(test)
            self.write("passed", test)

    def write(self, outcome: str, test: str) -> None:
        with self.file.open("a", encoding="utf-8") as file:
            file.write(f"{outcome} {test}\n")

    @pytest.hookimpl(trylast=True)  # after the checks of the whole session
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.passed:
            session.exitstatus = pytest.ExitCode.OK
        if fingerprint(session.config.rootpath) != self.file.parent.name:
            os.truncate(self.file, self.initial_size)
            problem = "code or packages changed during this session, so its results do not count"
        else:
            self.summary = [*self.describe()]
            problem = self.find_problem(session)
        if problem:
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED
            self.summary.append(f"NOT PASSED: {problem}.")
        else:
            skips = f", except {len(self.skipped)} skipped" if self.skipped else ""
            repeats = f"; {len(self.failed)} only after failing" if self.failed else ""
            self.summary.append(f"PASSED: every selected test on this code{skips}{repeats}.")

    def find_problem(self, session: pytest.Session) -> str | None:
        failing = self.failed - self.passed
        waiting = self.selected - self.passed - self.failed - self.skipped
        if failing or waiting:
            return f"{len(failing)} failed and {len(waiting)} not run. The same command runs them"
        if session.exitstatus != pytest.ExitCode.OK:
            return "the session has failed outside of its tests; see above"
        return None

    def describe(self) -> Iterator[str]:
        for test in sorted(self.failed):
            yield f"{'failed, then passed' if test in self.passed else 'failed'}: {test}"
        yield f"Passed so far: {len(self.passed)}, in earlier sessions: {len(self.passed_before)}."

    def pytest_unconfigure(self) -> None:
        """Prints after pytest's own last line, which counts only this session."""
        print("\n".join(self.summary))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--resume",
        action="store_true",
        help="leave out the tests that have passed with this option on the same code and packages",
    )


@pytest.hookimpl(tryfirst=True)  # tests/conftest.py reads `results_folder`
def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("resume"):
        return
    if hasattr(config, "workerinput"):
        config.pluginmanager.register(LeaveOut(config.workerinput["passed"]))
        return
    config.option.results_folder = config.rootpath / RESULTS / fingerprint(config.rootpath)
    results = Results(config.option.results_folder)
    config.pluginmanager.register(results)
    config.pluginmanager.register(LeaveOut(results.passed_before))
