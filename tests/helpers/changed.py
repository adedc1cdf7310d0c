"""`pytest --changed-since=COMMIT` runs the quick tests, and the slow ones that a change calls for.

It selects whole files of tests, with their heavy tests and rare cases. tests/README.md has the
rules. Coverage or an import graph would select nearly everything, since each run of a test executes
most of the core.
"""

import re
import shlex
import subprocess
from collections import defaultdict
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Any

import pytest
import yaml

from tests.helpers.faults import Package

FAULTS = "tests/helpers/planted.yaml"
SOURCES = {"rlzoo": "tests", "experiments/benchmarks": "tests/benchmarks"}  # and their tests
# The tests of files that no rule finds. Keys and values are the beginnings of paths.
DEPENDENTS = {
    ".ci/": ("tests/platforms/",),
    "Makefile": ("tests/platforms/",),
    "conf/": ("tests/config/", "tests/api/test_every_setting.py"),
    "conf/experiment/": ("tests/gpu_commands/test_paper_recipes.py",),
    "docs/": ("tests/test_site.py", "tests/test_docs.py", "tests/test_reference.py"),
    "docs/guide/": ("tests/manual/test_guide.py",),
    "pyproject.toml": ("tests/test_installation.py", "tests/test_packaging.py"),
    "requirements/": ("tests/platforms/", "tests/test_packaging.py"),
    "requirements/cpu.txt": ("tests/",),
    "rlzoo/": ("tests/test_planted.py",),
    "rlzoo/__main__.py": ("tests/cli/test_command_line.py", "tests/cli/test_help.py"),
    "rlzoo/run.py": ("tests/launch/", "tests/config/test_multirun.py"),
    "setup.": ("tests/test_installation.py", "tests/test_packaging.py", "tests/test_extras.py"),
    "tests/fixtures/": ("tests/compatibility/",),
}


def git_lines(root: Path, *arguments: str) -> list[str]:
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True)
    if done.returncode != 0:
        raise pytest.UsageError(
            f"--changed-since needs a commit of this git checkout: {done.stderr.strip()}"
        )
    return done.stdout.split("\0")[:-1]


def changed_files(root: Path, since: str) -> list[str]:
    """The files that differ from a commit, with untracked ones and both names of moved ones."""
    tracked = git_lines(root, "diff", "-z", "--name-only", "--no-renames", since, "--")
    return [*tracked, *git_lines(root, "ls-files", "-z", "--others", "--exclude-standard")]


def is_test_file(path: str) -> bool:
    return path.startswith("tests/") and PurePosixPath(path).match("test_*.py")


def mention_pattern(path: str) -> re.Pattern[str]:
    """Matches code that names a file by its path, or a module by its import path."""
    patterns = [re.escape(path)]
    if path.endswith(".py"):
        module = path.removesuffix(".py").removesuffix("/__init__").removesuffix("/__main__")
        module = module.replace("experiments/benchmarks", "rlzoo_bench").replace("/", ".")
        package, _, name = module.rpartition(".")
        patterns.append(rf"\b{re.escape(module)}\b")
        patterns.append(rf"from {re.escape(package)} import (\([^)]*|.*)\b{name}\b")
    return re.compile("|".join(patterns))


class Checkout:
    """Finds the files of tests that a changed file calls for. Paths are relative to the root."""

    def __init__(self, root: Path) -> None:
        self.root = root
        paths = root.glob("tests/**/*.py")
        self.texts = {path.relative_to(root).as_posix(): path.read_text() for path in paths}
        self.test_files = set(filter(is_test_file, self.texts))

    def tests_of(self, path: str) -> set[str]:
        declared = [tests for start, tests in DEPENDENTS.items() if path.startswith(start)]
        selected = self.starting_with(start for tests in declared for start in tests)
        if is_test_file(path):
            return self.test_files & {path}
        if path.startswith("tests/"):
            return selected | self.tests_of_helper(path)
        for source, tests in SOURCES.items():
            if path.startswith(f"{source}/"):
                return selected | self.tests_of_source(path, tests + path.removeprefix(source))
        # Many other tests write a README.md of their own.
        readers = self.starting_with(["tests/manual/"]) if path.endswith(".md") else self.test_files
        return selected | (self.mentioning(path) & readers)

    def tests_of_source(self, path: str, mirrored: str) -> set[str]:
        """The tests that notice the faults planted in a file, those with its name, and those of
        its package that import it. If none imports it, all tests of its package.

        Args:
            mirrored: the path that the file would have among the tests.
        """
        name = f"test_{PurePosixPath(path).stem}.py"
        of_package = self.tests_near(mirrored)
        selected = self.starting_with(self.fault_tests[path])
        selected |= {file for file in self.test_files if PurePosixPath(file).name == name}
        return selected | ((self.mentioning(path) & of_package) or of_package)

    def tests_of_helper(self, path: str) -> set[str]:
        """The tests that use a file under tests/, also through other helpers or a `conftest.py`.
        If no code names it, the tests beside it."""
        if path.endswith(".md"):
            return set()
        reached, waiting = set(), {path}
        while waiting:
            file = waiting.pop()
            reached.add(file)
            if file.endswith("/conftest.py"):
                reached |= self.starting_with([file.removesuffix("conftest.py")])
            elif not is_test_file(file):
                waiting |= self.mentioning(file) - reached
        return (reached & self.test_files) or self.tests_near(path)

    def tests_near(self, path: str) -> set[str]:
        """The tests in the nearest folder above a path that has any. Those in the subfolders of
        tests/ itself do not count."""
        for folder in PurePosixPath(path).parents[:-2]:
            if selected := self.starting_with([f"{folder}/"]):
                return selected
        return self.starting_with(["tests/test_"])

    def starting_with(self, starts: Iterable[str]) -> set[str]:
        prefixes = tuple(starts)
        return {file for file in self.test_files if file.startswith(prefixes)}

    def mentioning(self, path: str) -> set[str]:
        """The files under tests/ that name a file, except for the table in this one."""
        pattern = mention_pattern(path)
        files = {file for file, text in self.texts.items() if pattern.search(text)}
        return files - {"tests/helpers/changed.py"}

    @cached_property
    def fault_tests(self) -> dict[str, set[str]]:
        """For each source file, the files and folders of tests that its planted faults name."""
        package = Package(self.root)
        tests: dict[str, set[str]] = defaultdict(set)
        for _, target, _, _, arguments in yaml.safe_load((self.root / FAULTS).read_text()):
            try:
                file, _ = package.find(target)
            except ValueError:  # The change has renamed it, which tests/test_planted.py reports.
                continue
            paths = [word.partition("::")[0] for word in shlex.split(arguments)]
            tests[file.relative_to(self.root).as_posix()] |= {x for x in paths if "tests/" in x}
        return tests


class ChangedTests:
    """The plugin. The process that hands tests out selects the files, so that all workers agree."""

    def __init__(self, config: pytest.Config) -> None:
        if hasattr(config, "workerinput"):
            self.changed, self.files = config.workerinput["changed_tests"]
            return
        checkout = Checkout(config.rootpath)
        self.changed = changed_files(config.rootpath, config.getoption("changed_since"))
        self.files = set().union(*map(checkout.tests_of, self.changed))

    def pytest_report_header(self) -> list[str]:
        return [f"slow tests of {len(self.files)} files:", *(f"  {x}" for x in sorted(self.files))]

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput["changed_tests"] = (self.changed, self.files)

    @pytest.hookimpl(trylast=True)  # `quick` has marked its cases by then.
    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        config.hook.pytest_deselected(items=[item for item in items if not self.is_due(item)])
        items[:] = filter(self.is_due, items)

    def is_due(self, item: pytest.Item) -> bool:
        """A case with the parameter `page` runs an example of that page of the manual."""
        if not item.get_closest_marker("slow") or item.nodeid.partition("::")[0] in self.files:
            return True
        page = item.callspec.params.get("page") if hasattr(item, "callspec") else None
        return page in self.changed


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--changed-since",
        metavar="COMMIT",
        help="of the slow tests, run only those that the change since this commit calls for",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("changed_since") is not None:
        config.pluginmanager.register(ChangedTests(config))
