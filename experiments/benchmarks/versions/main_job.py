"""Runs the job of `make run` of this version and of another one, alternately.

    git worktree add /tmp/released d7a761c8
    rlzoo bench main_job /tmp/released [--repeats 3]

Each version runs the command of its own Makefile, in this environment. Needs an idle machine.
Prints a line for each run, and one of JSON. There, `seconds` and `processor_seconds` are this
version's over the other's, from the start of the command to its end: the median over the pairs,
with the least and the largest. `gain` is in points of avg@8, and `validation_share` is a share of
all generated tokens.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from rlzoo.errors import UserError
from rlzoo_bench import ROOT
from rlzoo_bench.helpers._interleaved import children_seconds, figures, ratio, turns

RUN_TARGET = re.compile(r"^run:.*\n\t.* -m rlzoo\.run (.*) \$\(ARGS\)", re.MULTILINE)


def job_settings(checkout: Path) -> list[str]:
    """The settings that `make run` passes to `rlzoo.run`."""
    makefile = checkout / "Makefile"
    match = RUN_TARGET.search(makefile.read_text()) if makefile.is_file() else None
    if match is None:
        raise UserError(f"{checkout} has no Makefile with `run`. Name a checkout of rlzoo.")
    return match[1].split()


def train(checkout: Path, run_dir: Path) -> dict[str, float]:
    """What the main job of a checkout costs and gains."""
    command = [sys.executable, "-P", "-m", "rlzoo.run", *job_settings(checkout)]
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    start = time.monotonic()
    processor_start = children_seconds()
    subprocess.run(
        [*command, f"run_dir={run_dir}"], env=environment, check=True, stdout=subprocess.DEVNULL
    )
    summary = json.loads((run_dir / "summary.json").read_text())
    return {
        "seconds": time.monotonic() - start,
        "processor_seconds": children_seconds() - processor_start,
        "gain": 100 * (summary["val_avg_at_8_last"] - summary["val_avg_at_8_first"]),
        "validation_share": summary["token_fate"]["val"],
    }


def describe(run: dict[str, float]) -> str:
    return (
        f"{run['seconds']:.1f} s, {run['processor_seconds']:.1f} processor seconds,"
        f" {run['gain']:+.1f} points, validation {run['validation_share']:.1%} of the tokens"
    )


def compare(runs: list[dict[str, float]], others: list[dict[str, float]]) -> dict[str, float]:
    """The figures of the last line."""
    result: dict[str, float] = {}
    for key in ("seconds", "processor_seconds"):
        result |= figures(key, ratio([run[key] for run in runs], [run[key] for run in others]))
    for key in ("gain", "validation_share"):
        result[key] = round(median(run[key] for run in runs), 4)
        result[f"other_{key}"] = round(median(run[key] for run in others), 4)
    return result


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench main_job", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("checkout", type=Path, help="folder of the other version")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args(argv)
    checkouts = {"this": ROOT, "other": options.checkout.absolute()}
    for name, checkout in checkouts.items():
        print(f"{name}: {' '.join(job_settings(checkout))}", flush=True)
    runs: dict[str, list[dict[str, float]]] = {name: [] for name in checkouts}
    with tempfile.TemporaryDirectory() as folder:
        for repeat in range(options.repeats):
            for name in turns(checkouts, repeat):
                run = train(checkouts[name], Path(folder, f"{name}{repeat}"))
                runs[name].append(run)
                print(f"{name}: {describe(run)}", flush=True)
    print(json.dumps(compare(runs["this"], runs["other"])))
