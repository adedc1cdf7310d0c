"""Processor time of a run of one step, in this version and in another one, alternately.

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
from functools import partial
from pathlib import Path
from statistics import median

from rlzoo.__main__ import COMMANDS
from rlzoo.errors import UserError
from rlzoo_bench import ROOT
from rlzoo_bench.helpers._interleaved import children_seconds, figures, interleaved, ratio

ENGINES = ("transformers", "vllm")
ONE_STEP = (
    "algo=grpo",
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


def run_rlzoo(checkout: Path, *arguments: str) -> None:
    environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    command = [sys.executable, "-P", "-m", "rlzoo", *arguments]
    subprocess.run(command, env=environment, check=True, stdout=subprocess.DEVNULL)


def train(checkout: Path, engine: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        run_rlzoo(checkout, "run", *ONE_STEP, f"engine={engine}", f"run_dir={folder}/run")


def compare_runs(other: Path, engine: str, repeats: int) -> dict[str, float]:
    runs = {"this": partial(train, ROOT, engine), "other": partial(train, other, engine)}
    seconds = interleaved(runs, repeats, children_seconds)
    medians = {name: f"{median(values):.1f} s" for name, values in seconds.items()}
    print(f"engine={engine}: {medians['this']}, the other version {medians['other']}", flush=True)
    return figures(engine, ratio(seconds["this"], seconds["other"]))


def slowest_help() -> float:
    helps = {name: partial(run_rlzoo, ROOT, name, "--help") for name in COMMANDS}
    seconds = {name: x for name, (x,) in interleaved(helps, 1, children_seconds).items()}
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
