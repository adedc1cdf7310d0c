"""Chooses among the cases of parametrized tests.

A sweep is a parametrized test with the marker `sweep`, whose arguments name its common cases. The
cases of `make test` are common too. `pytest --common-cases` leaves out the other ones, as CI does.

`pytest --rotation SEED` runs the cases of CI, and a few of each test's other cases, as
`make test-all` does. Consecutive seeds go through all of them.
"""

import random
from collections import defaultdict
from collections.abc import Generator, Sequence
from typing import Any

import pytest

WITHOUT_SWEEPS = "compatibility"  # CI runs every case in this folder of tests.
STORED_RUNS = "test_stored_runs.py"
ROTATED_CASES = 2  # A rotation runs this many of a test's cases that CI leaves out.


def is_named(case: pytest.Function, name: str) -> bool:
    """Whether the name is the id of the case, or whole parts of it between dashes."""
    return f"-{name}-" in f"-{case.callspec.id}-"


def is_common(item: pytest.Item) -> bool:
    marker = item.get_closest_marker("sweep")
    if marker is None or not item.get_closest_marker("slow"):
        return True
    return any(is_named(item, name) for name in marker.args)


def always_runs(item: pytest.Item) -> bool:
    """Whether CI runs the case, or it tests a released program or a stored run."""
    if item.path.parent.name == WITHOUT_SWEEPS or item.path.name == STORED_RUNS:
        return True
    return is_common(item) and not item.get_closest_marker("heavy")


def rotated_cases(items: Sequence[pytest.Item], seed: int) -> set[pytest.Item]:
    """The cases whose turn it is, of those that do not always run."""
    cases_by_test = defaultdict(list)
    for item in items:
        if not always_runs(item):
            cases_by_test[item.nodeid.partition("[")[0]].append(item)
    chosen = set()
    for test, cases in cases_by_test.items():
        # Neighbours in a product differ in one value only.
        random.Random(test).shuffle(cases)
        first = seed * ROTATED_CASES
        chosen.update(cases[turn % len(cases)] for turn in range(first, first + ROTATED_CASES))
    return chosen


def sweep_fault(cases: Sequence[pytest.Function], marker: pytest.Mark) -> str | None:
    """Why the test cannot have this marker, if it cannot."""
    first = cases[0]
    if not hasattr(first, "callspec"):
        return "it is not parametrized"
    if first.path.parent.name == WITHOUT_SWEEPS:
        return f"tests of {WITHOUT_SWEEPS} always run"
    if marker.kwargs:
        return f"the marker takes only the names of cases, not {[*marker.kwargs]}"
    if unknown := [name for name in marker.args if not any(is_named(x, name) for x in cases)]:
        return f"{unknown} names none of its cases, {[case.callspec.id for case in cases]}"
    if not marker.args and all(case.get_closest_marker("slow") for case in cases):
        return "CI would run none of its cases. Name a common one"
    return None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--common-cases", action="store_true", help="leave out the rare cases of each sweep"
    )
    parser.addoption(
        "--rotation",
        type=int,
        metavar="SEED",
        help=f"of each test's cases that CI leaves out, run the {ROTATED_CASES} of this seed",
    )


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    seed = terminalreporter.config.getoption("rotation")
    if seed is not None:
        terminalreporter.write_line(f"The same cases run with: make test-all SEED={seed}")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Checks the marker here, where all cases of a test are known."""
    cases = yield
    if not isinstance(cases, list) or not cases:
        return cases
    marker = cases[0].get_closest_marker("sweep")
    if marker and (fault := sweep_fault(cases, marker)):
        pytest.fail(f"{cases[0].originalname} is marked `sweep`, but {fault}.", pytrace=False)
    return cases


@pytest.hookimpl(trylast=True)  # `quick` has marked its cases by then.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    kept = set(items)
    if config.getoption("common_cases"):
        kept = set(filter(is_common, items))
    seed = config.getoption("rotation")
    if seed is not None:
        kept &= {*filter(always_runs, items), *rotated_cases(items, seed)}
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]
