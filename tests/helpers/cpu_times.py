"""`python -m pytest -p tests.helpers.cpu_times ...` writes cpu_times.txt: seconds of processor time
of each test and of collecting each file, with all processes that they start, the largest first."""

import os
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

TICKS = os.sysconf("SC_CLK_TCK")
FILE = Path("cpu_times.txt")


def used() -> float:
    """Seconds of this process and its descendants, ended ones included."""
    total, waiting = 0, [os.getpid()]
    while waiting:
        process = Path(f"/proc/{waiting.pop()}")
        try:
            fields = (process / "stat").read_text().rpartition(")")[2].split()
            total += sum(map(int, fields[11:15]))
            for task in (process / "task").iterdir():
                waiting += map(int, (task / "children").read_text().split())
        except OSError:  # it has just ended
            continue
    return total / TICKS


class Recorder:
    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}

    def measure(self, name: str) -> Generator[None, Any, Any]:
        start = used()
        try:
            return (yield)
        finally:
            self.seconds[name] = self.seconds.get(name, 0.0) + used() - start

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> Generator[None, Any, Any]:
        is_module = isinstance(collector, pytest.Module)
        return (
            yield from self.measure(f"import {collector.nodeid}" if is_module else "collection")
        )

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, Any, Any]:
        return (yield from self.measure(item.nodeid))

    def pytest_sessionfinish(self) -> None:
        lines = {name: seconds for name, seconds in self.seconds.items() if seconds > 0}
        lines["total"] = used()
        with FILE.open("a") as file:  # of each worker
            for name in sorted(lines, key=lines.__getitem__, reverse=True):
                file.write(f"{lines[name]:8.2f} {name}\n")


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput") or not config.getoption("numprocesses", None):
        config.pluginmanager.register(Recorder())
