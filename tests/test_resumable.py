"""`make test-all` continues where it has stopped."""

import subprocess
from pathlib import Path

import pytest

from tests.helpers.resumable import RESULTS, fingerprint

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
OPTIONS = ("-p", "tests.helpers.resumable", "--disable-plugin-autoload", "--resume")
XDIST = ("-p", "xdist.plugin", "-n", "1")
MODULE = "test_three"
TEST = f"{MODULE}.py::test"
PASSED = "PASSED: every selected test on this code"
TESTS = """
import os, signal, time
from pathlib import Path
import pytest

def wait_for_first_result():
    for _ in range(600):
        if next(Path().rglob("results.txt")).read_text():
            return
        time.sleep(0.1)

@pytest.mark.parametrize("name", "abc")
def test(name, request):
    with open("ran.log", "a") as file:
        file.write(name)
    if name == "b":
        exec(os.environ["FAULT"])
"""


@pytest.fixture
def session(pytester, monkeypatch):
    """Runs pytest, with a statement in test b. Returns the tests that ran, and the result."""
    pytester.makepyfile(**{MODULE: TESTS})
    subprocess.run(["git", "init", "-q"], check=True)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))

    def run(fault="", *options, start=pytester.runpytest_inprocess):
        monkeypatch.setenv("FAULT", fault)
        Path("ran.log").write_text("")
        result = start(*OPTIONS, *options)
        return Path("ran.log").read_text(), result

    return run


@pytest.mark.parametrize("fault", ["1 / 0", "request.addfinalizer(lambda: 1 / 0)"])
def test_failed_test_runs_again_and_stays_listed(fault, session):
    ran, result = session(fault, "-x")
    assert (ran, result.ret) == ("ab", 1)
    assert result.outlines[-1].startswith("NOT PASSED: 1 failed and 1 not run")
    ran, result = session("", f"{TEST}[c]")
    assert (ran, result.ret) == ("c", 1)
    assert f"failed: {TEST}[b]" in result.outlines
    for expected in ("b", ""):
        ran, result = session()
        assert (ran, result.ret) == (expected, 0)
        assert f"failed, then passed: {TEST}[b]" in result.outlines
        assert result.outlines[-1] == f"{PASSED}; 1 only after failing."


def test_xdist_continues_after_a_kill_and_a_crashed_worker(session, pytester):
    kill = "wait_for_first_result(); os.kill(os.getppid(), signal.SIGKILL); os._exit(1)"
    ran, result = session(kill, *XDIST, start=pytester.runpytest_subprocess)
    assert (ran, result.ret) == ("ab", -9)
    with next(Path(RESULTS).glob("*/results.txt")).open("a") as file:
        file.write("pass")  # a line that is cut off
    ran, result = session("os._exit(1)", *XDIST)
    assert (ran, result.ret) == ("bc", 1)
    assert result.outlines[-1].startswith("NOT PASSED: 1 failed and 0 not run")
    ran, result = session("", *XDIST)
    assert (ran, result.ret) == ("b", 0)
    assert result.outlines[-1] == f"{PASSED}; 1 only after failing."


def test_test_that_was_not_called_has_not_passed(session):
    _, result = session("", "--setup-only")
    assert result.outlines[-1].startswith("NOT PASSED: 0 failed and 3 not run")
    _, result = session("pytest.skip()")
    assert result.outlines[-1] == f"{PASSED}, except 1 skipped."
    ran, result = session()
    assert (ran, result.outlines[-1]) == ("b", f"{PASSED}.")


@pytest.mark.parametrize(
    "files",
    [
        {"conftest": "def pytest_sessionfinish(session): session.exitstatus = 1"},
        {"test_broken": "1 / 0"},
    ],
    ids=["check of the session", "collection"],
)
def test_failure_outside_of_tests_fails_every_session(files, session, pytester):
    pytester.makepyfile(**files)
    for expected in ("abc", ""):
        ran, result = session("", "--continue-on-collection-errors")
        assert (ran, result.ret) == (expected, 1)
        assert result.outlines[-1].startswith("NOT PASSED: the session has failed")


def test_results_count_only_for_code_that_stayed_the_same(session):
    _, result = session("Path('new.py').touch()")
    assert result.ret == 1
    assert "changed during this session" in result.outlines[-1]
    assert session()[0] == "abc"
    Path("new.py").unlink()
    assert session()[0] == "abc"


def test_fingerprint_has_tracked_files_and_packages(tmp_path, monkeypatch):
    monkeypatch.setattr("sysconfig.get_path", lambda name: tmp_path)
    page = tmp_path / "README.md"
    page.touch()
    subprocess.run("git init -q && git add README.md", shell=True, cwd=tmp_path, check=True)
    fingerprints = {fingerprint(tmp_path)}
    for change in (lambda: page.write_text("x"), page.unlink, (tmp_path / "a-1.dist-info").mkdir):
        change()
        fingerprints.add(fingerprint(tmp_path))
    assert len(fingerprints) == 4
