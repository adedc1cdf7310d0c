"""Runs the tests of a script with pytest, in the process of a program."""

import os
import tempfile
from collections.abc import Generator, Mapping
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from rlzoo.rewards.code.results import PROGRAM_FILE, SCRIPT_FILE, Results, has_frame, is_skip

if TYPE_CHECKING:
    from pytest import CallInfo, CollectReport, Session

OPTIONS = (
    # Ignore any pytest configuration in the working directory.
    *("-c", os.devnull, "--noconftest"),
    *("-p", "no:cacheprovider", "-p", "no:faulthandler"),
    *("--assert=plain", "--capture=no", "--tb=line", "--exitfirst"),
    # pytest leaves out a test that it cannot collect, with just a warning. Make that warning an
    # error.
    *("-W", "error::pytest.PytestCollectionWarning"),
)


def run_with_pytest(members: Mapping[str, Any], results: Results) -> None:
    """Runs a script's tests with pytest, and records their outcomes in `results`."""
    try:
        import pytest
    except ImportError:
        results.problems.append("the script needs pytest: pip install pytest")
        return
    pytest.hookimpl(hookwrapper=True)(ScriptPlugin.pytest_runtest_makereport)
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    with tempfile.TemporaryDirectory() as folder:
        arguments = [*OPTIONS, f"--rootdir={folder}", f"--basetemp={folder}/tmp"]
        plugin = ScriptPlugin(members, results)
        status = pytest.main(arguments, plugins=[plugin])
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        if not results.problems:
            results.failures.append(AssertionError(f"pytest ended with exit code {int(status)}"))


class ScriptPlugin:
    """A pytest plugin that collects tests from an executed script, and records their results."""

    def __init__(self, members: Mapping[str, Any], results: Results) -> None:
        self.members = members
        self.results = results

    def pytest_collection(self, session: "Session") -> bool:
        from pytest import Module

        script = ModuleType("script")
        vars(script).update(self.members)
        node = Module.from_parent(session, path=Path(session.path, SCRIPT_FILE))
        node.obj = script
        marks = self.members.get("pytestmark", [])
        for mark in marks if isinstance(marks, list) else [marks]:
            node.add_marker(mark)
        session.items = [*session.genitems(node)]
        session.testscollected = len(session.items)
        return True

    def pytest_collectreport(self, report: "CollectReport") -> None:
        if report.failed:
            self.results.problems.append(report.longreprtext.strip().rpartition("\n")[2])

    def pytest_keyboard_interrupt(self, excinfo: Any) -> None:
        """Counts `pytest.exit` as a failure, since it skips tests and may exit with code 0."""
        if not self.results.problems:
            self.results.failures.append(excinfo.value)

    def pytest_runtest_makereport(self, call: "CallInfo[None]") -> Generator[None, Any]:
        # Read the exception before pytest's own hook runs, because that hook replaces a SkipTest
        # raised by a test function.
        raised = call.excinfo
        outcome = yield
        report = outcome.get_result()
        # For a unittest TestCase, pytest adds the exception only during the hook.
        raised = raised or call.excinfo
        if raised is None:
            if report.passed and call.when == "call":
                self.results.num_passed += 1
        elif report.failed and call.when == "setup" and is_from_pytest(raised.value):
            self.results.problems.append(setup_problem(raised.value))
        elif report.failed or is_skip(raised.value):
            # Record failures and skips. The failure of a test that is marked with pytest's xfail is
            # not recorded.
            self.results.add_exception(raised.value)


def is_from_pytest(error: BaseException) -> bool:
    return not has_frame(error, SCRIPT_FILE) and not has_frame(error, PROGRAM_FILE)


def setup_problem(error: BaseException) -> str:
    """Returns a message that says why pytest could not set up a test's arguments."""
    from pytest import FixtureLookupError

    if isinstance(error, FixtureLookupError):
        return f"pytest finds no fixture {error.argname!r}"
    return f"{type(error).__name__}: {error}"
