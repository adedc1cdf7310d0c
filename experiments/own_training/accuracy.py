"""Measures how much the tiny policy learns from the two programs in examples/own_training.py.

    python -m experiments.own_training.accuracy

It writes results.csv, and fails if any run gains less than 20 points of accuracy.
"""

import logging
import sys
import tempfile
from contextlib import chdir
from itertools import product
from pathlib import Path

import pandas as pd
import torch

from examples import own_training

RESULTS = Path(__file__).resolve().with_name("results.csv")
MODES = ("loop", "module")
SEEDS = (1, 2, 3)
MIN_GAIN = 20


def measure(mode: str, seed: int) -> dict[str, float]:
    """Trains once, and returns the validation accuracies in percent."""
    # The Trainer writes its logs and checkpoints to the working directory.
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        before, after = own_training.main(mode, seed)
    return {"before": 100 * before, "after": 100 * after, "gain": 100 * (after - before)}


def main() -> None:
    logging.disable(logging.INFO)
    torch.set_num_threads(1)
    rows = []
    for seed, mode in product(SEEDS, MODES):
        rows.append({"mode": mode, "seed": seed, **measure(mode, seed)})
        pd.DataFrame(rows).round(2).to_csv(RESULTS, index=False)
    results = pd.DataFrame(rows)
    print(results.round(1).to_string(index=False))
    if results.gain.min() < MIN_GAIN:
        sys.exit(f"A run gained only {results.gain.min():.1f} points, less than {MIN_GAIN}.")


if __name__ == "__main__":
    main()
