"""Processor time of a rollout step of a pretrained model, in this version and in another one.

    git worktree add /tmp/released 15cd2a8a
    rlzoo bench step /tmp/released [--repeats 5] [--model NAME]

A step generates 8 responses of up to 32 tokens with transformers, and updates all weights with
GRPO. Both versions train at the same time, on one shared core and with seed 0. Their first step is
not timed. The last line is JSON, with this version's time over the other's: the median over the
pairs of steps, with the least and the largest.

The reward is a cheap custom function. With `--model tiny --repeats 100`, a step is short enough to
show the overhead of calling it.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

from rlzoo_bench import ROOT
from rlzoo_bench.helpers._interleaved import figures, one_core, ratio
from rlzoo_bench.versions.start import require_checkout


def step_seconds(checkout: Path, model: str, repeats: int) -> list[float]:
    program = Path(__file__).with_name("_timed_steps.py")
    command = [sys.executable, "-P", str(program), model, str(repeats)]
    environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    result = subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE, text=True)
    seconds: list[float] = json.loads(result.stdout.splitlines()[-1])
    return seconds


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench step", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("checkout", type=Path, help="folder of the other version")
    parser.add_argument("--repeats", type=int, default=5, help="pairs of steps that are timed")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    options = parser.parse_args(argv)
    require_checkout(options.checkout)
    measure = partial(step_seconds, model=options.model, repeats=options.repeats)
    with one_core(), ThreadPoolExecutor(2) as pool:
        this, other = pool.map(measure, (ROOT, options.checkout.absolute()))
    print(f"A step takes {median(this):.3g} s, in the other version {median(other):.3g} s.")
    print(json.dumps(figures("processor_seconds", ratio(this, other))))
