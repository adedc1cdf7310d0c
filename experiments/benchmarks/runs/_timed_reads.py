"""Reads a stored run in one way, with the rlzoo on the import path, and prints what that cost.

`rlzoo bench long_runs` runs this file with two versions, so it uses only public names. Imports are
not timed, but they count toward the peak memory.
"""

import importlib
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

import rlzoo
from rlzoo.logs.machine import process_peak

Task = Callable[[], object]


def report(run_dir: Path) -> Task:
    importlib.import_module("rlzoo.evaluation.report.html")
    return rlzoo.load(run_dir).report


def refresh(run_dir: Path) -> Task:
    """Prepares the report that `--watch` writes after one more step."""
    run = rlzoo.load(run_dir)
    last = max(run_dir.glob("rollouts/step_*.parquet"))
    hidden = last.with_suffix(".hidden")
    os.rename(last, hidden)
    run.report()
    os.rename(hidden, last)
    return run.report


def why(run_dir: Path) -> Task:
    explain = rlzoo.why
    return lambda: explain(run_dir)


def rollouts(run_dir: Path) -> Task:
    run = rlzoo.load(run_dir)
    return lambda: run.read_rollouts(columns=["reward", "length"])


def study(folder: Path) -> Task:
    """Prepares the summary of a study: one page with its table, its figure and all its runs."""
    from rlzoo.evaluation.report.__main__ import main

    importlib.import_module("rlzoo.evaluation.report.command")
    return lambda: main([str(folder), "--out", str(folder / "report.html")])


TASKS = {task.__name__: task for task in (report, refresh, why, rollouts, study)}

if __name__ == "__main__":
    task = TASKS[sys.argv[1]](Path(sys.argv[2]))
    began = time.process_time()
    task()
    seconds = time.process_time() - began
    print(json.dumps({"seconds": round(seconds, 2), "peak_mb": round(process_peak() / 1e6)}))
