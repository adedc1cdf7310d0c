"""Processor time of a run of one step, in this version and in another one, side by side.

    git worktree add /tmp/released 4e2dcc30
    rlzoo bench start /tmp/released [--repeats 5] [--engines transformers vllm]

Each run trains the tiny policy on 32 responses, validates twice and writes its report, from the
start of Python to its exit. The last line is JSON. It has, for each engine, this version's time
over the other's: the median over the pairs, with the least and the largest. `help_seconds` is the
time of the slowest `rlzoo COMMAND --help` of this version.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from rlzoo.__main__ import COMMANDS
from rlzoo.errors import UserError
from rlzoo_bench import ROOT
from rlzoo_bench.helpers._interleaved import children_seconds, figures, one_core, ratio

ENGINES = ("transformers", "vllm")
ONE_STEP = (
    "algo=grpo",
    "sampler=auto",
    "num_threads=1",
    "data.num_train=64",
    "data.num_val=4",
    "datamodule.prompts_per_epoch=4",
    "datamodule.responses_per_step=32",
    "datamodule.max_response_tokens=32",
    "limits.max_responses=32",
)


def require_checkout(folder: Path) -> None:
    if not (folder / "rlzoo" / "run.py").is_file():
        raise UserError(f"{folder} has no rlzoo/run.py. Name a checkout of rlzoo.")


def start_rlzoo(checkout: Path, *arguments: str) -> subprocess.Popen[bytes]:
    environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    command = [sys.executable, "-P", "-m", "rlzoo", *arguments]
    return subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL)


def processor_seconds(process: subprocess.Popen[bytes]) -> float:
    """Waits for a process. Its time is added to that of the children only then."""
    before = children_seconds()
    if process.wait():
        raise subprocess.CalledProcessError(process.returncode, process.args)
    return children_seconds() - before


def train_at_once(checkouts: dict[str, Path], engine: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder, one_core(), ExitStack() as running:
        processes = {}
        for name, checkout in checkouts.items():
            settings = (*ONE_STEP, f"engine={engine}", f"run_dir={folder}/{name}")
            processes[name] = running.enter_context(start_rlzoo(checkout, "run", *settings))
        return {name: processor_seconds(process) for name, process in processes.items()}


def compare_runs(other: Path, engine: str, repeats: int) -> dict[str, float]:
    checkouts = {"this": ROOT, "other": other}
    train_at_once(checkouts, engine)  # The first runs compile the modules.
    pairs = [train_at_once(checkouts, engine) for _ in range(repeats)]
    seconds = {name: [pair[name] for pair in pairs] for name in checkouts}
    medians = {name: f"{median(values):.1f} s" for name, values in seconds.items()}
    print(f"engine={engine}: {medians['this']}, the other version {medians['other']}", flush=True)
    return figures(engine, ratio(seconds["this"], seconds["other"]))


def help_seconds(command: str) -> float:
    start_rlzoo(ROOT, command, "--help").wait()  # The first call compiles the modules.
    return processor_seconds(start_rlzoo(ROOT, command, "--help"))


def slowest_help() -> float:
    seconds = {name: help_seconds(name) for name in COMMANDS}
    print("--help:", ", ".join(f"{name} {x:.1f} s" for name, x in seconds.items()), flush=True)
    return max(seconds.values())


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench start", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("checkout", type=Path, help="folder of the other version")
    parser.add_argument("--repeats", type=int, default=5, help="pairs, after one that is not timed")
    parser.add_argument("--engines", nargs="+", choices=ENGINES, default=ENGINES)
    options = parser.parse_args(argv)
    require_checkout(options.checkout)
    result = {"help_seconds": round(slowest_help(), 2)}
    for engine in options.engines:
        result |= compare_runs(options.checkout.absolute(), engine, options.repeats)
    print(json.dumps(result))
