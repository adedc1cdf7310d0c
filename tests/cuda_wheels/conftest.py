"""Builds the stand-in before the tests, and reports their cost after them."""

import resource
import subprocess

import pytest

from tests.cuda_wheels.folders import BUILD
from tests.cuda_wheels.machine import build_stand_in


@pytest.fixture(scope="session", autouse=True)
def stand_in():
    build_stand_in()


def pytest_terminal_summary(terminalreporter):
    memory_bytes = 1024 * resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
    disk_bytes = int(subprocess.check_output(["du", "-s", "-B1", BUILD]).split()[0])
    terminalreporter.write_line(
        f"The largest process took {memory_bytes / 1e9:.1f} GB of memory."
        f" The files take {disk_bytes / 1e9:.1f} GB."
    )
