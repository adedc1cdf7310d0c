"""Measures how much the tiny policy learns from the programs in examples/own_training.py.

    python -m experiments.own_training.accuracy [--modes loop module zero2] [--seeds 1 2 3]

It updates results.csv, and fails if any run gains less than 20 points of accuracy.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from itertools import product
from pathlib import Path

import pandas as pd

from rlzoo_bench import ROOT

RESULTS = Path(__file__).resolve().with_name("results.csv")
# The example's arguments for each mode.
MODES = {
    "loop": ["loop"],
    "module": ["module"],
    "zero2": ["module", "--devices", "2", "--strategy", "zero2"],
}
ACCURACIES = re.compile(r"([\d.]+)% before training, ([\d.]+)% after")
MIN_GAIN = 20


def measure(mode: str, seed: int) -> dict[str, float]:
    """Trains once, and returns the validation accuracies in percent."""
    command = [sys.executable, str(ROOT / "examples/own_training.py"), *MODES[mode]]
    # The Trainer writes its logs and checkpoints to the working directory.
    with tempfile.TemporaryDirectory() as directory:
        output = subprocess.check_output(
            [*command, "--seed", str(seed)],
            cwd=directory,
            env=os.environ | {"OMP_NUM_THREADS": "1"},
            text=True,
        )
    before, after = map(float, ACCURACIES.findall(output)[-1])
    return {"before": before, "after": after, "gain": round(after - before, 1)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--modes", nargs="+", choices=MODES, default=list(MODES))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    options = parser.parse_args()
    results = pd.read_csv(RESULTS, index_col=["mode", "seed"])
    for seed, mode in product(options.seeds, options.modes):
        results.loc[(mode, seed), :] = pd.Series(measure(mode, seed))
        results.to_csv(RESULTS)
    print(results.round(1).to_string())
    if results.gain.min() < MIN_GAIN:
        sys.exit(f"A run gained only {results.gain.min():.1f} points, less than {MIN_GAIN}.")


if __name__ == "__main__":
    main()
