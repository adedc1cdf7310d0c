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
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    disk_bytes = int(subprocess.check_output(["du", "-s", "-B1", BUILD]).split()[0])
    terminalreporter.write_line(
        f"The commands took {(usage.ru_utime + usage.ru_stime) / 60:.0f} processor-minutes, and at"
        f" most {usage.ru_maxrss * 1024 / 1e9:.1f} GB of memory for a process. Their files take"
        f" {disk_bytes / 1e9:.1f} GB."
    )
