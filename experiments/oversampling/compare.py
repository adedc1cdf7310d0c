"""DAPO with one oversampled round beside four rounds, until equally many groups have trained.

    python -m experiments.oversampling.compare

It writes results.csv, and prints the means.
"""

import logging
import tempfile
import time
from itertools import product
from pathlib import Path

import pandas as pd
from lightning import Callback

import rlzoo
from rlzoo.callbacks.state import Run
from rlzoo.learning.selection import mixed_groups

RESULTS = Path(__file__).with_name("results.csv")
SEEDS = (0, 1, 2)
NUM_GROUPS = 256  # that a run trains on, at least
SETTINGS = (
    "algo=dapo",
    "engine=transformers",
    "engine.max_rows=512",  # the largest round fits, as the count of decoding steps assumes
    "datamodule.responses_per_prompt=4",
    "datamodule.responses_per_step=128",
    "datamodule.val_responses=2",
    "data.num_val=256",
    "val_every=0",
    "num_threads=1",
    "logger=csv",
    "report=false",
    "callbacks.checkpoint=null",
    "callbacks.export=null",
)


class GroupCounter(Callback):
    """Counts groups, and stops the run when NUM_GROUPS have trained."""

    def __init__(self) -> None:
        self.counts = {"steps": 0, "groups": 0, "mixed_groups": 0, "trained_groups": 0}

    def on_boundary(self, run: Run, algo: rlzoo.PolicyAlgorithm) -> None:
        rollouts = run.rollouts
        assert rollouts is not None
        group_ids = rollouts.group_ids
        is_mixed = mixed_groups(rollouts.correct, group_ids)
        self.counts["steps"] += 1
        self.counts["groups"] += len(rollouts.prompts)
        self.counts["mixed_groups"] += len(group_ids[is_mixed].unique())
        self.counts["trained_groups"] += len(group_ids[rollouts.selected].unique())
        if self.counts["trained_groups"] >= NUM_GROUPS:
            algo.trainer.should_stop = True


def measure(oversample: bool, seed: int) -> dict[str, float]:
    counter = GroupCounter()
    start = time.process_time()
    with tempfile.TemporaryDirectory() as run_dir:
        settings = (*SETTINGS, f"sampler.oversample={oversample}")
        run = rlzoo.train(*settings, seed=seed, run_dir=run_dir, callbacks=[counter])
        ledger = run.summary["ledger"]
        accuracies = (100 * run.metrics["val/avg_at_2"].dropna()).round(1)
    return {
        **counter.counts,
        "decoding_steps": ledger["decoding_steps"],
        "tokens": ledger["tokens"],
        "first_accuracy": accuracies.iloc[0],
        "last_accuracy": accuracies.iloc[-1],
        "cpu_seconds": round(time.process_time() - start, 1),
    }


def main() -> None:
    logging.disable(logging.INFO)
    rows = []
    for seed, oversample in product(SEEDS, (False, True)):
        rows.append({"oversample": oversample, "seed": seed, **measure(oversample, seed)})
        pd.DataFrame(rows).to_csv(RESULTS, index=False)
    means = pd.DataFrame(rows).drop(columns="seed").groupby("oversample").mean()
    for cost in ("decoding_steps", "tokens"):
        means[f"{cost} per trained group"] = means[cost] / means["trained_groups"]
    print(means.round(2).T.to_string())


if __name__ == "__main__":
    main()
