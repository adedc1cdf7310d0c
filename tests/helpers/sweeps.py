"""`pytest --common-cases` leaves out the rare cases of each sweep, as CI does.

A sweep is a parametrized test with the marker `sweep`, whose arguments name its common cases. The
cases of `make test` are common too.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Any

import pytest

WITHOUT_SWEEPS = "compatibility"  # CI runs every case in this folder of tests.


def is_named(case: pytest.Function, name: str) -> bool:
    """Whether the name is the id of the case, or whole parts of it between dashes."""
    return f"-{name}-" in f"-{case.callspec.id}-"


def is_common(item: pytest.Item) -> bool:
    marker = item.get_closest_marker("sweep")
    if marker is None or not item.get_closest_marker("slow"):
        return True
    return any(is_named(item, name) for name in marker.args)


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
    if config.getoption("common_cases"):
        config.hook.pytest_deselected(items=[item for item in items if not is_common(item)])
        items[:] = filter(is_common, items)
