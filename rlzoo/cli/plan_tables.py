"""The tables that `plan=` prints."""

import math
from collections.abc import Iterator, Mapping, Sequence

from rlzoo.cli.plan_hours import hours_range
from rlzoo.cli.plan_work import Work
from rlzoo.evaluation.tables import align_columns
from rlzoo.memory.forecast import MIN_PART, NAMES, Forecast, gb

ROWS = {
    "mean response length": "mean",
    "rollout steps": "steps",
    "updates, at most": "updates",
    "responses to train on": "responses",
    "pilots": "pilots",
    "validation responses": "validated",
}


def work_rows(
    works: Sequence[Work], by_phase: Sequence[Mapping[str, float]], total: str
) -> Iterator[list[str]]:
    """Yields the rows of the `plan=` table that shows a run's workload and hours.

    The table has one column per assumed mean response length. `total` names the last row.
    """
    if not works:
        return
    for name, field in ROWS.items():
        yield [name, *(f"{getattr(work, field):,.0f}" for work in works)]
    if works[0].added:
        yield ["added responses, at most", *(f"{work.added:,}" for work in works)]
    tokens = [work.tokens for work in works]
    yield ["tokens generated", *(f"{round(x, 2 - int(math.log10(x))):,.0f}" for x in tokens)]
    for name in by_phase[0]:
        yield [f"hours of {name}", *(format_hours({name: hours[name]}) for hours in by_phase)]
    if by_phase[0]:
        columns = zip(by_phase, works, strict=True)
        yield [total, *(format_hours(hours, work.overlap) for hours, work in columns)]


def format_hours(hours: Mapping[str, float], overlap: float = 0.0) -> str:
    """Formats the range of hours that some phases take together, as in "1.4 to 3.9"."""
    low, high = map(format_figure, hours_range(hours, overlap))
    return low if low == high else f"{low} to {high}"


def format_figure(hours: float) -> str:
    decimals = 0 if hours >= 10 else 1 if hours >= 1 else 2
    return f"{hours:,.{decimals}f}"


def memory_rows(forecast: Forecast) -> Iterator[list[str]]:
    """Yields the rows of the memory table: GB per device, with a column for each phase."""
    phases = {name: dict(getattr(forecast, name)) for name in forecast.phases}
    for sizes in phases.values():
        weights = min(forecast.inputs.engine.weights, sizes.get("engine", 0))
        if weights:
            sizes |= {
                "engine's weights": weights,
                "engine's KV cache": sizes.pop("engine") - weights,
            }
    yield ["GB per device", *phases]
    for part in dict.fromkeys(part for sizes in phases.values() for part in sizes):
        if any(sizes.get(part, 0) >= MIN_PART for sizes in phases.values()):
            yield [NAMES.get(part, part), *(gb(sizes.get(part, 0)) for sizes in phases.values())]
    yield ["total", *(gb(size) for size in forecast.phases.values())]


def table(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Formats rows as lines with aligned columns, showing each zero as a dot."""
    cells = [["." if cell in ("0", "0.0") else cell for cell in row] for row in rows]
    for row in align_columns(cells):
        yield "  ".join(row)
