"""Compares the CPU time of a step in examples/own_training.py with GRPO's, on two ranks.

    python -m experiments.own_training.step_time [--strategies ddp zero2] [--steps 20]

Both programs train at the same time on one shared core, so other work on the machine slows them
equally. They have the same policy, seed, sampler and sizes, and make one update per step. A step's
time is summed over the ranks, and the first two steps, which check the engine, are not timed.

It writes step_time.csv, and fails if the example takes more than 1.15 times as long as GRPO.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import mean, median

import pandas as pd
import torch
from lightning import Callback, LightningModule, Trainer, seed_everything

from examples.own_training import STRATEGIES, PolicyGradient
from rlzoo import GRPO, GVM, RolloutDataModule
from rlzoo.models.policy import load_policy
from rlzoo.utils.ranks import all_gather
from rlzoo_bench import ROOT
from rlzoo_bench.helpers._interleaved import one_core

RESULTS = Path(__file__).resolve().with_name("step_time.csv")
PROGRAMS = ("example", "grpo")
UNTIMED_STEPS = 2
MAX_RATIO = 1.15
# The weights barely change, so that both programs keep generating nearly the same responses.
LEARNING_RATE = 1e-7


class SlowLearner(PolicyGradient):
    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=LEARNING_RATE)


class StepTimer(Callback):
    """Records this process's CPU time at the end of each epoch, which is one rollout step."""

    def __init__(self) -> None:
        self.ends: list[float] = []

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.ends.append(time.process_time())


def train(program: str, strategy: str, num_steps: int) -> None:
    """Trains on two ranks, and prints the CPU seconds of each step as JSON."""
    seed_everything(0, verbose=False)
    module: LightningModule
    if program == "grpo":
        module = GRPO("tiny", lr=LEARNING_RATE, updates=1)
    else:
        module = SlowLearner(load_policy("tiny").train())
    sizes = {"prompts_per_epoch": 8, "responses_per_step": 64}
    data = RolloutDataModule("arithmetic", reward="math", engine="transformers", **sizes)
    timer = StepTimer()
    trainer = Trainer(
        accelerator="cpu",
        devices=2,
        strategy=STRATEGIES[strategy](),
        max_epochs=UNTIMED_STEPS + num_steps,
        callbacks=[GVM(), timer],
        limit_val_batches=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(module, datamodule=data)
    ends = [sum(of_ranks) for of_ranks in zip(*all_gather(timer.ends), strict=True)]
    seconds = [end - start for start, end in pairwise(ends[UNTIMED_STEPS - 1 :])]
    if trainer.is_global_zero:
        print(json.dumps({"seconds": seconds}), flush=True)


def step_seconds(program: str, strategy: str, num_steps: int) -> list[float]:
    options = ["--program", program, "--strategies", strategy, "--steps", str(num_steps)]
    result = subprocess.run(
        [sys.executable, "-m", "experiments.own_training.step_time", *options],
        cwd=ROOT,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
    )
    if result.returncode:
        sys.exit(result.stderr)
    line = next(x for x in result.stdout.splitlines() if x.startswith('{"seconds"'))
    seconds: list[float] = json.loads(line)["seconds"]
    return seconds


def compare(strategy: str, num_steps: int) -> dict[str, object]:
    measure = partial(step_seconds, strategy=strategy, num_steps=num_steps)
    with one_core(), ThreadPoolExecutor(len(PROGRAMS)) as pool:
        example, grpo = pool.map(measure, PROGRAMS)
    return {
        "strategy": strategy,
        "steps": num_steps,
        "example_seconds": mean(example),
        "grpo_seconds": mean(grpo),
        "ratio": mean(example) / mean(grpo),
        "median_step_ratio": median(a / b for a, b in zip(example, grpo, strict=True)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--strategies", nargs="+", choices=STRATEGIES, default=["ddp", "zero2"])
    parser.add_argument("--steps", type=int, default=20, help="the number of timed steps")
    parser.add_argument("--program", choices=PROGRAMS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.program is not None:
        train(options.program, options.strategies[0], options.steps)
        return
    results = pd.DataFrame(compare(name, options.steps) for name in options.strategies).round(3)
    results.to_csv(RESULTS, index=False)
    print(results.to_string(index=False))
    if results.ratio.max() > MAX_RATIO:
        sys.exit(f"The example takes {results.ratio.max()} times as long, more than {MAX_RATIO}.")


if __name__ == "__main__":
    main()
