"""A rollout step on an idle machine and next to busy processes, by how OpenMP's threads wait.

    rlzoo bench busy_machine [--repeats 3] [--busy 2] [--spin 1000 10000] [--responses 128]

Threads of a parallel region that wait for each other spin for a while and then sleep. A long spin
takes the cores from other processes, whose work then delays the region itself. Compares libgomp's
own choice (`libgomp`), rlzoo's default (`rlzoo`), no spin (`passive`) and the given spin counts.
Run it on a machine that does nothing else. The last line is JSON with, for each choice,
    idle: seconds of a rollout step over those with libgomp's choice, both on an idle machine;
    busy: seconds next to the busy processes over the same choice's on the idle machine;
both medians of paired runs.
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from statistics import median

from rlzoo import SPIN_VARIABLES
from rlzoo.logs.machine import available_cores
from rlzoo_bench.helpers._interleaved import ratio
from rlzoo_bench.helpers._runs import rows_of, seconds

LIBGOMP_SPIN_COUNT = "300000"  # what libgomp takes if no variable is set (libgomp/env.c)
STEPS = 4  # of a run; the first is not counted


@contextlib.contextmanager
def environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Sets how threads wait for the processes that are started within."""
    before = dict(os.environ)
    for name in SPIN_VARIABLES:
        os.environ.pop(name, None)
    os.environ.update(variables)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


@contextlib.contextmanager
def busy_processes(count: int) -> Iterator[None]:
    """Keeps so many cores busy."""
    running = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(count)]
    try:
        yield
    finally:
        for process in running:
            process.kill()
            process.wait()


def step_seconds(variables: Mapping[str, str], busy: int, responses: int) -> float:
    """Median seconds of a rollout step of a run of its own."""
    sizes = (
        f"datamodule.responses_per_step={responses}",
        f"limits.max_responses={STEPS * responses}",
    )
    with environment(variables), busy_processes(busy):
        return median(seconds([row]) for row in rows_of("num_threads=null", *sizes)[1:])


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench busy_machine")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--busy", type=int, default=available_cores())
    parser.add_argument("--spin", type=int, nargs="*", default=[], help="more spin counts to try")
    parser.add_argument("--responses", type=int, default=128, help="of a rollout step")
    args = parser.parse_args(argv)
    choices: dict[str, dict[str, str]] = {
        "libgomp": {"GOMP_SPINCOUNT": LIBGOMP_SPIN_COUNT},
        "rlzoo": {},
        "passive": {"OMP_WAIT_POLICY": "passive"},
    }
    choices |= {f"spin {count}": {"GOMP_SPINCOUNT": str(count)} for count in args.spin}
    idle: dict[str, list[float]] = {name: [] for name in choices}
    busy: dict[str, list[float]] = {name: [] for name in choices}
    for repeat in range(args.repeats):
        for name in list(choices)[:: 1 if repeat % 2 == 0 else -1]:
            idle[name].append(step_seconds(choices[name], 0, args.responses))
            busy[name].append(step_seconds(choices[name], args.busy, args.responses))
            print(f"{name:12} idle {idle[name][-1]:.2f} s, busy {busy[name][-1]:.2f} s", flush=True)
    result = {
        name: {
            "idle": round(ratio(idle[name], idle["libgomp"]).median, 3),
            "busy": round(ratio(busy[name], idle[name]).median, 3),
        }
        for name in choices
    }
    print(json.dumps(result))
