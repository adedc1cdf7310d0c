"""Compares ways to distribute a run over GPUs (GPU layouts), for `plan=`."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from rlzoo.cli.plan_hours import HoursEstimate, wall_clock_hours
from rlzoo.cli.plan_work import Work
from rlzoo.memory.communication import NETWORK_BANDWIDTH, link_bandwidth
from rlzoo.memory.forecast import Forecast
from rlzoo.memory.layouts import Layout, layout_of
from rlzoo.models.gpu_specs import Gpu

NUM_SHOWN = 3
# `plan=` points out the fastest GPU layout if the run's own layout is slower by more than this
# factor.
MUCH_SLOWER = 1.2


class LayoutHours(NamedTuple):
    """A run's estimated hours in one GPU layout, at a mean response length of `mean` tokens."""

    layout: Layout
    hours: float
    mean: float


def rank_layouts(
    estimate: HoursEstimate, forecasts: Iterable[Forecast], work: Work
) -> list[LayoutHours]:
    """Estimates the run's hours for each way to distribute it over GPUs, fastest first."""
    ranking = []
    for forecast in forecasts:
        hours = wall_clock_hours(estimate.by_phase(forecast, work), work.overlap)
        ranking.append(LayoutHours(layout_of(forecast.inputs), hours, work.mean))
    return sorted(ranking, key=lambda x: x.hours)


def layout_rows(
    ranking: Sequence[LayoutHours], forecast: Forecast, hours: float
) -> Iterator[list[str]]:
    """Yields table rows with the time of the fastest GPU layouts, relative to the run's layout.

    `hours` is the estimate for the run's layout.
    """
    own = layout_of(forecast.inputs)
    shown = {x.layout: x.hours for x in ranking[:NUM_SHOWN]} | {own: hours}
    yield [f"fastest layouts, for responses of {ranking[0].mean:,.0f} tokens", "relative time"]
    for layout, total in sorted(shown.items(), key=lambda item: item[1]):
        yield [f"{layout}  (this run)" if layout == own else str(layout), f"{total / hours:.2f}"]


def layout_answer(
    ranking: Sequence[LayoutHours], forecast: Forecast, hours: float | None
) -> Iterator[str]:
    """Yields the run's GPU layout, why `auto` chose it, and a layout that is much faster.

    Args:
        hours: the run's estimated hours; None if it does not fit, or if there is no estimate.
    """
    if forecast.inputs.setting.ranks == 1:
        yield "The layout is one training process."
        return
    yield forecast.layout_line or f"The layout is {layout_of(forecast.inputs)}."
    if not ranking:
        return
    best = ranking[0]
    if hours is None:
        yield f"The fastest layout that fits is {best.layout}."
    elif hours > MUCH_SLOWER * best.hours:
        yield (
            f"This run takes an estimated {hours / best.hours:.2f} times as long as with"
            f" {best.layout}."
        )


def link_note(forecast: Forecast, gpu: Gpu) -> str:
    link = "PCIe" if gpu.nvlink is None else "NVLink"
    speeds = f"{link_bandwidth(gpu) / 1e9:.0f} GB/s over {link}"
    if forecast.inputs.setting.nodes > 1:
        speeds += f", and {NETWORK_BANDWIDTH / 1000000000.0:.0f} GB/s between nodes"
    return f"The estimates assume a communication bandwidth of {speeds}."
