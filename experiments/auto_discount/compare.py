"""Trains the tiny policy with `sampler=auto` and two discounts, on data that is read four times.

    python -m experiments.auto_discount.compare

It writes results.csv, and prints the paired differences.
"""

import logging
import tempfile
import time
from itertools import product
from pathlib import Path

import pandas as pd

import rlzoo
from rlzoo.evaluation.statistics import seed_interval

RESULTS = Path(__file__).with_name("results.csv")
SEEDS = range(5)
SHORT, LONG = 0.99, 0.999
NUM_PROMPTS = 128
GROUP_SIZE = 4
NUM_PASSES = 4
SETTINGS = (
    "algo=grpo",
    "sampler=auto",
    "engine=transformers",
    f"data.num_train={NUM_PROMPTS}",
    f"datamodule.responses_per_prompt={GROUP_SIZE}",
    f"limits.max_responses={NUM_PASSES * NUM_PROMPTS * GROUP_SIZE}",
    # A discount acts per rollout step, so the two differ only in a run of many steps.
    "datamodule.responses_per_step=16",
    "datamodule.max_response_tokens=64",
    "algo.updates=1",
    "data.num_val=384",
    "datamodule.val_responses=2",
    "val_every=0",
    "algo.old_logprobs=engine",
    "num_threads=1",
    "logger=csv",
    "report=false",
    "callbacks.checkpoint=null",
    "callbacks.export=null",
    "callbacks.rollout_log.rollouts_every=0",
)


def measure(discount: float, seed: int) -> dict[str, float]:
    """Trains once, and returns the run's row of results.csv."""
    start = time.process_time()
    with tempfile.TemporaryDirectory() as run_dir:
        run = rlzoo.train(*SETTINGS, f"sampler.discount={discount}", seed=seed, run_dir=run_dir)
        metrics = run.metrics
        tokens = run.summary["ledger"]["tokens"]
    accuracies = 100 * metrics["val/avg_at_2"].dropna()
    mixed_groups = 100 * (1 - metrics["degenerate_groups"].dropna())
    steps_per_pass = len(mixed_groups) // NUM_PASSES
    return {
        "first_accuracy": round(accuracies.iloc[0], 2),
        "last_accuracy": round(accuracies.iloc[-1], 2),
        "later_mixed_groups": round(mixed_groups.iloc[steps_per_pass:].mean(), 2),
        "tokens": tokens,
        "cpu_seconds": round(time.process_time() - start),
    }


def summarize(results: pd.DataFrame) -> pd.DataFrame:
    """Returns the mean of each discount, and their paired difference with its 95% interval."""
    short, long = (results.set_index(["discount", "seed"]).loc[x] for x in (SHORT, LONG))
    intervals = (long - short).apply(seed_interval, result_type="expand")
    columns = {SHORT: short.mean(), LONG: long.mean(), "difference": (long - short).mean()}
    return pd.DataFrame(columns | {"low": intervals.loc[0], "high": intervals.loc[1]})


def main() -> None:
    logging.disable(logging.INFO)
    rows = []
    for seed, discount in product(SEEDS, (SHORT, LONG)):
        rows.append({"discount": discount, "seed": seed, **measure(discount, seed)})
        pd.DataFrame(rows).to_csv(RESULTS, index=False)
    print(summarize(pd.DataFrame(rows)).round(1).to_string())


if __name__ == "__main__":
    main()
