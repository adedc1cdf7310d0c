"""Trains with `lr=auto` and with fixed rates, and prints the means over seeds.

    python -m experiments.learning_rate.compare --beds tiny lora --seeds 0 1 2

Each run adds a row to results.csv. Runs that have a row are not repeated.
"""

import argparse
import itertools
import shutil
from collections.abc import Collection
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd
from lightning import LightningModule, Trainer

import rlzoo
from experiments.learning_rate.products import products_summed_in_float32
from experiments.learning_rate.stories import stays_on_topic, story_rows
from experiments.sums.parts import ExpectedAccuracy
from rlzoo.callbacks.state import Run
from rlzoo.callbacks.validation import Validation

RESULTS = Path(__file__).with_name("results.csv")
RUNS = Path("outputs/learning_rate")


class Bed(NamedTuple):
    rates: tuple[str, ...]  # the fixed ones
    settings: dict[str, Any]
    overrides: tuple[str, ...] = ()
    score: str | None = None  # a column of metrics.csv in place of the accuracy


class SampledAccuracy(Validation):
    """Validates the untrained policy, which all runs of a bed share, in one of them only."""

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        super().setup(trainer, pl_module, stage)
        self.validates_start = pl_module.auto_lr is not None and pl_module.seed == 0

    def validate(
        self, run: Run, data: rlzoo.RolloutDataModule, suites: Collection[str] = ()
    ) -> dict[str, float]:
        is_due = data.rollout_step > 0 or self.validates_start
        return super().validate(run, data, suites) if is_due else {}


class ExactAccuracy(SampledAccuracy, ExpectedAccuracy):
    """The same for the sums."""


COMMON = {
    "callbacks.validation._target_": "experiments.learning_rate.compare.SampledAccuracy",
    "sampler": "uniform",
    "responses_per_step": 128,
    "max_responses": 3072,
    "val_every": 0,
    "val_responses": 4,
    "trainer.precision": "32-true",
    "engine": "transformers",
    "num_threads": 1,
    "logger": "csv",
    "report": False,
    "callbacks.export": None,
    "callbacks.checkpoint": None,
}
SUMS = {
    "model": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "data": "sums",
    "data.levels": [2],
    "callbacks.validation._target_": "experiments.learning_rate.compare.ExactAccuracy",
    "prompts_per_epoch": 64,
    "responses_per_prompt": 4,
    "responses_per_step": 64,
    "max_response_tokens": 4,
    "updates": 2,
    "max_responses": 1024,
}
SENTIMENT = {
    "model": "openai-community/gpt2",
    "data": "experiments/sentiment/train.txt",
    "data.val_path": "experiments/sentiment/held_out.txt",
    "reward": "classifier",
    "reward.model": "distilbert/distilbert-base-uncased-finetuned-sst-2-english",
    "reward.label": "POSITIVE",
    "reward.correct_above": 0.99,
    "prompts_per_epoch": 64,
    "responses_per_step": 16,
    "max_response_tokens": 24,
    "updates": 1,
    "val_responses": 2,
    "max_responses": 320,
}
STORIES = {
    "model": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "data": story_rows(),
    "data.val_fraction": 0.2,
    "val_prompts": 64,
    "reward": stays_on_topic,
    "trainer.precision": "bf16-mixed",
    "prompts_per_epoch": 64,
    "responses_per_prompt": 4,
    "responses_per_step": 16,
    "max_response_tokens": 160,
    "updates": 2,
    "val_responses": 1,
    "max_responses": 256,
}
THREE_DIGITS = {"data.levels": [3], "max_response_tokens": 5}
LONG_SOLUTIONS = {
    "data.families": ["products", "order_of_operations", "sums"],
    "data.levels": [4, 5],
}
SGD = (
    "algo.optimizer._target_=torch.optim.SGD",
    "+algo.optimizer.momentum=0.9",
    "algo.optimizer.weight_decay=0",
    "~algo.optimizer.betas",
)
TINY_RATES = ("3e-5", "1e-4", "3e-4")
BEDS = {
    "tiny": Bed(TINY_RATES, {}),
    "lora": Bed(("1e-4", "3e-4", "1e-3"), {"model.lora": {"r": 8}}),
    "raft_pp": Bed(TINY_RATES, {"algo": "raft_pp"}),
    "small_steps": Bed(
        ("1e-5", "3e-5", "1e-4"), {"responses_per_step": 32, "prompts_per_epoch": 16}
    ),
    "sums": Bed(("3e-6", "1e-5", "3e-5"), SUMS),
    "sentiment": Bed(("3e-5", "1e-4", "3e-4"), SENTIMENT),
    # The beds from here on had no part in the choice of the rule's constants.
    "sums_lora_bf16": Bed(
        ("1e-4", "3e-4", "1e-3"),
        SUMS | THREE_DIGITS | {"model.lora": {"r": 8}, "trainer.precision": "bf16-mixed"},
    ),
    "sgd": Bed(("3e-3", "1e-2", "3e-2"), {}, SGD),
    "long_responses": Bed(TINY_RATES, LONG_SOLUTIONS),
    "ppo": Bed(TINY_RATES, {"algo": "ppo"}),
    "iterative_dpo": Bed(TINY_RATES, {"algo": "iterative_dpo"}),
    "stories": Bed(("3e-5", "1e-4", "3e-4"), STORIES, score="val/reward"),
    "long_run": Bed((), {"max_responses": 5 * 3072, "val_every": 24}),
    "sums_long_run": Bed((), SUMS | {"max_responses": 5 * 1024, "val_every": 16}),
}


def train(bed: str, lr: str, seed: int) -> dict[str, Any]:
    """The row of a run. Rate and change are medians over its second half."""
    run_dir = RUNS / f"{bed}_{lr}_{seed}"
    shutil.rmtree(run_dir, ignore_errors=True)  # of a run that has no row
    settings = COMMON | BEDS[bed].settings
    overrides = [f"lr={lr}", *BEDS[bed].overrides]
    with products_summed_in_float32() if bed == "stories" else nullcontext():
        metrics = rlzoo.train(*overrides, seed=seed, run_dir=run_dir, **settings).metrics
    seconds = pd.read_csv(run_dir / "ledger.csv").filter(like="time/").iloc[-1]
    accuracy = 100 * metrics[BEDS[bed].score or f"val/avg_at_{settings['val_responses']}"]
    late = metrics[len(metrics) // 2 :].reindex(columns=["lr", "step_kl", "step_entropy"])
    in_steps = seconds.filter(regex="train|scoring|weight_sync|policy_change").sum()
    return {
        "bed": bed,
        "lr": lr,
        "seed": seed,
        "start": accuracy.iloc[0],
        "final": accuracy.iloc[-1],
        "best": accuracy.iloc[1:].max(),
        "late_lr": late["lr"].median(),
        "late_change": (late["step_kl"] / late["step_entropy"]).median(),
        "largest_gap": metrics["logprob_gap/mean"].max(),
        "measuring_share": seconds.get("time/policy_change", 0.0) / in_steps,
    }


def read_results(file: Path) -> pd.DataFrame:
    if not file.exists():
        return pd.DataFrame(columns=["bed", "lr", "seed"])
    return pd.read_csv(file, dtype={"lr": str})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--beds", nargs="*", choices=BEDS, default=[*BEDS])
    parser.add_argument("--rates", nargs="+", help="in place of auto and the bed's fixed rates")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    file = options.results
    for seed, bed in itertools.product(options.seeds, options.beds):
        for lr in options.rates or ("auto", *BEDS[bed].rates):
            if (bed, lr, seed) not in read_results(file).set_index(["bed", "lr", "seed"]).index:
                row = pd.DataFrame([train(bed, lr, seed)])
                is_new = not file.exists()
                row.to_csv(file, mode="a", header=is_new, index=False, float_format="%.4g")
    runs = read_results(file).drop(columns="seed").groupby(["bed", "lr"])
    print(runs.mean().assign(seeds=runs.size()).to_string(float_format="{:.3g}".format))


if __name__ == "__main__":
    main()
