"""Plants each fault of planted.yaml in a copy of the repository and runs what must notice.

    python tests/helpers/planted.py [WORDS] [--under PATH ...] [--ci] [-j JOBS]

Prints a line per fault and how many of them were noticed, and ends with exit code 1 if one was not.
Each fault first meets the tests of `make test`, which notice most of them in some seconds. What is
left at the end meets the slow ones. Last, the tests that failed must pass without any fault.
"""

import argparse
import os
import re
import shlex
import shutil
import sys
import tempfile
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import deepspeed  # noqa: F401  what the tests import, once for all of them
import lightning.pytorch  # noqa: F401
import peft  # noqa: F401
import pytest
import torch
import transformers.trainer_utils  # noqa: F401
import yaml
from faults import Package
from transformers.models.qwen2 import modeling_qwen2, tokenization_qwen2  # noqa: F401

ROOT = Path(__file__).parents[2]
FAULTS = Path(__file__).with_name("planted.yaml")
Selection = tuple[str, ...]  # arguments of pytest
QUICK = ("-m", "not slow and not browser")
SLOW = ("-m", "slow and not browser")
ALL = ("-m", "not browser")
SLOW_IN_CI = ("--common-cases", "-m", "slow and not heavy and not browser")
PASSED = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)


class Fault(NamedTuple):
    """An entry of planted.yaml."""

    description: str
    target: str
    old: str
    new: str
    tests: str


class Copy:
    """A copy of the repository, in which one pytest runs at a time. It is also pytest's plugin."""

    def __init__(self, folder: Path) -> None:
        self.root = folder / "rlzoo"
        self.output = folder / "output.txt"
        self.failure = folder / "failure.txt"  # has the id of the test that failed last
        self.originals: dict[Path, str] = {}
        ignored = shutil.ignore_patterns(".*", "outputs", "build", "*.egg-info")
        shutil.copytree(ROOT, self.root, symlinks=True, ignore=ignored)

    def plant(self, fault: Fault, package: Package) -> None:
        file, faulty_source = package.plant(fault.target, fault.old, fault.new)
        path = self.root / file.relative_to(ROOT)
        self.originals[path] = path.read_text()
        path.write_text(faulty_source)

    def restore(self) -> None:
        for path, source in self.originals.items():
            path.write_text(source)
        self.originals.clear()

    def start_pytest(self, *arguments: str) -> int:
        """The id of a process that is forked from this one, with the imports behind it."""
        if pid := os.fork():
            return pid
        os.setpgid(0, 0)
        output = os.open(self.output, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        for descriptor in (1, 2):
            os.dup2(output, descriptor)
        os.chdir(self.root)
        os.environ |= {"PYTHONPATH": str(self.root), "OMP_NUM_THREADS": "1"}
        outside = (str(ROOT), str(FAULTS.parent))
        sys.path[:] = [str(self.root), *(place for place in sys.path if place not in outside)]
        del sys.modules["__main__"].__file__  # or the processes of a test would import this script
        torch.set_num_threads(1)
        code = pytest.main(["-q", "-n", "0", "-p", "no:cacheprovider", *arguments], plugins=[self])
        sys.stdout.flush()
        os._exit(code)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.failure.write_text(report.nodeid)

    def failed_test(self, exit_code: int, fault: Fault) -> str | None:
        """The id of the test that has noticed the fault, if one has."""
        if exit_code in PASSED:
            return None
        if exit_code != pytest.ExitCode.TESTS_FAILED or not self.failure.exists():
            ending = f"pytest ended with exit code {exit_code} on {fault.description}"
            raise RuntimeError(f"{ending}:\n{self.output.read_text()[-3000:]}")
        test = self.failure.read_text()
        self.failure.unlink()
        return test


def select_faults(package: Package, words: str, paths: Sequence[Path]) -> list[Fault]:
    """The faults whose description matches the words, and whose code is under one of the paths."""
    selected = []
    for entry in yaml.safe_load(FAULTS.read_text()):
        fault = Fault(*entry)
        file, _ = package.find(fault.target)
        is_under_path = any(file.is_relative_to(ROOT / path) for path in paths)
        if is_under_path and re.search(words, fault.description):
            selected.append(fault)
    return selected


def try_faults(
    faults: Sequence[Fault], package: Package, copies: Sequence[Copy], slow: Selection
) -> Iterator[tuple[Fault, str | None]]:
    """Yields each fault with the test that has noticed it, or with None.

    Args:
        slow: the tests for a fault that the quick ones have not noticed.
    """
    waiting = deque((fault, QUICK) for fault in faults)
    free = list(copies)
    running: dict[int, tuple[Copy, Fault, Selection]] = {}  # by the id of the process
    while waiting or running:
        while waiting and free:
            fault, selection = waiting.popleft()
            copy = free.pop()
            copy.plant(fault, package)
            pid = copy.start_pytest("-x", *selection, *shlex.split(fault.tests))
            running[pid] = copy, fault, selection
        pid, status = os.wait()
        copy, fault, selection = running.pop(pid)
        test = copy.failed_test(os.waitstatus_to_exitcode(status), fault)
        copy.restore()
        free.append(copy)
        if test is None and selection == QUICK:
            waiting.append((fault, slow))
        else:
            yield fault, test


def require_passing(tests: Sequence[str], copy: Copy) -> None:
    """A test that fails in the copy anyway would seem to notice every fault."""
    _, status = os.waitpid(copy.start_pytest(*ALL, *sorted(set(tests))), 0)
    if status != 0:
        sys.exit(f"Tests fail without a fault:\n{copy.output.read_text()[-3000:]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("words", nargs="?", default="", help="a regular expression")
    about = "only faults in these files or folders, such as rlzoo/loop"
    parser.add_argument("--under", nargs="+", type=Path, default=[ROOT], metavar="PATH", help=about)
    parser.add_argument("--ci", action="store_true", help="only with the tests that CI runs")
    parser.add_argument("-j", "--jobs", type=int, default=os.cpu_count(), help="faults at a time")
    options = parser.parse_args()
    package = Package(ROOT)
    faults = select_faults(package, options.words, options.under)
    if not faults:
        parser.error(f"{FAULTS.name} has no fault with these words under these paths.")
    failed_tests = []
    with tempfile.TemporaryDirectory() as folder:
        copies = [Copy(Path(folder, str(job))) for job in range(options.jobs)]
        slow = SLOW_IN_CI if options.ci else SLOW
        for fault, test in try_faults(faults, package, copies, slow):
            if test is None:
                print(f"GREEN {fault.description}", flush=True)
            else:
                print(f"red   {fault.description}: {test}", flush=True)
                failed_tests.append(test)
        if failed_tests:
            require_passing(failed_tests, copies[0])
    print(f"{len(failed_tests)} of {len(faults)} faults were noticed")
    sys.exit(len(failed_tests) < len(faults))


if __name__ == "__main__":
    main()
