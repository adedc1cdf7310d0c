"""Frees the files of each test that passes. Together they would take about 7 GB in one run of CI.

With `tmp_path_retention_policy = failed`, pytest would delete the folder itself and give its path
to the next test case. Caches that are keyed by path would then be stale, and a shared process
could lose its working directory. So the folder stays, empty.
"""

import shutil
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

HAS_PASSED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "call":
        item.stash[HAS_PASSED] = report.passed
    return report


@pytest.fixture
def tmp_path(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """pytest's `tmp_path`, whose files are kept only if the test does not pass."""
    yield tmp_path
    if not request.node.stash.get(HAS_PASSED, False):
        return
    for path in tmp_path.glob("*"):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)
