"""Times things side by side: in one session, in turn, so that what else the machine does falls on
all of them alike."""

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from statistics import median
from typing import NamedTuple


class Ratio(NamedTuple):
    """Of paired seconds: each repeat of the slow one over the same repeat of the fast one."""

    median: float
    low: float  # the smallest pair's
    high: float  # the largest pair's


def children_seconds() -> float:
    """Processor seconds of all child processes that have ended."""
    times = os.times()
    return times.children_user + times.children_system


@contextmanager
def one_core() -> Iterator[None]:
    """On Linux, makes the threads and processes that start in this context share one core.

    The speed of a virtual machine's cores varies by a tenth, between cores and over time. Programs
    that run at once on the same core get the same speed.
    """
    with ExitStack() as cleanup:
        if sys.platform == "linux":
            cores = os.sched_getaffinity(0)
            cleanup.callback(os.sched_setaffinity, 0, cores)
            os.sched_setaffinity(0, {max(cores)})
        yield


def turns(names: Iterable[str], repeat: int) -> list[str]:
    """The order of a repeat: as given and backwards by turns, so that a drift favours no run."""
    return list(names)[:: 1 if repeat % 2 == 0 else -1]


def interleaved(
    runs: Mapping[str, Callable[[], object]],
    repeats: int,
    clock: Callable[[], float] | None = None,
) -> dict[str, list[float]]:
    """Seconds of `repeats` calls of each run, by its name; one more call of each is not timed.

    Args:
        clock: None is the wall clock.
    """
    clock = clock or time.perf_counter
    for run in runs.values():
        run()
    seconds: dict[str, list[float]] = {name: [] for name in runs}
    for repeat in range(repeats):
        for name in turns(runs, repeat):
            began = clock()
            runs[name]()
            seconds[name].append(clock() - began)
    return seconds


def ratio(slow: Sequence[float], fast: Sequence[float]) -> Ratio:
    """How many times as long the slow one takes: median, least and largest of the pairs."""
    pairs = [a / b for a, b in zip(slow, fast, strict=True)]
    return Ratio(median(pairs), min(pairs), max(pairs))


def figures(name: str, ratio: Ratio) -> dict[str, float]:
    """A ratio as keys of a bench's last line."""
    shown = {name: ratio.median, f"{name}_low": ratio.low, f"{name}_high": ratio.high}
    return {key: round(value, 4) for key, value in shown.items()}
