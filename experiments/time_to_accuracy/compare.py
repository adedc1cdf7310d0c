"""How long TRL and rlzoo take until the policy is equally accurate.

    make trl
    python experiments/time_to_accuracy/compare.py [--seeds 3] [--responses 9216]

Both train the tiny policy on arithmetic, alternately, and answer the same held-out questions
every 768 responses, which does not count. Each has one thread, and processor seconds are compared.
Writes `times.csv` and `figure.png`, and prints a table.
"""

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from lightning import Callback, Trainer
from matplotlib.figure import Figure

from rlzoo.evaluation.tables import markdown_table

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
TRL = ROOT / "build/oracles/trl/bin/python"
LEVELS = (0.5, 0.6, 0.7)  # accuracies that are compared
RECORD_EVERY = 3  # rollout steps


class Recorder(Callback):
    """Records accuracy, tokens and seconds of a run of rlzoo.

    Args:
        folder: gets `times.csv`.
    """

    def __init__(self, folder: str) -> None:
        self.file = Path(folder) / "times.csv"

    def on_train_start(self, trainer: Trainer, pl_module: Any) -> None:
        from experiments.time_to_accuracy.held_out import Clock

        self.clock = Clock(self.file, trainer.datamodule.tokenizer)  # type: ignore[attr-defined]
        self.clock.record(pl_module.policy, 0, 0)

    def on_boundary(self, run: Any, algo: Any) -> None:
        if algo.trainer.datamodule.rollout_step % RECORD_EVERY == 0:
            self.clock.record(algo.policy, run.ledger.responses, run.ledger.tokens)


def run_rlzoo(folder: Path, seed: int, responses: int) -> None:
    """Runs GRPO with `sampler=auto`, without validation, checkpoints and report."""
    target = "experiments.time_to_accuracy.compare.Recorder"
    settings = [
        *("callbacks.validation=null", "callbacks.checkpoint=null", "callbacks.export=null"),
        *(f"+callbacks.recorder={{_target_: {target}, folder: {folder}}}", "report=false"),
        "sampler=auto",
        *(f"seed={seed}", f"limits.max_responses={responses}", f"run_dir={folder}"),
    ]
    start(Path(sys.executable), folder, ["-m", "rlzoo.run", *settings])


def run_trl(folder: Path, seed: int, responses: int) -> None:
    start(TRL, folder, [str(HERE / "with_trl.py"), str(seed), str(responses), str(folder)])


def start(python: Path, folder: Path, arguments: list[str]) -> None:
    folder.parent.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".log").open("w") as log:
        environment = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
        command = [str(python), *arguments]
        subprocess.run(command, check=True, cwd=ROOT, env=environment, stdout=log, stderr=log)


def cost(run: pd.DataFrame, column: str, accuracy: float) -> float:
    """What a run had spent when its accuracy first reached a level, between two measurements in
    proportion; NaN if it never did."""
    reached = run["accuracy"].cummax()
    return float(np.interp(accuracy, reached, run[column])) if reached.max() >= accuracy else np.nan


def table(times: pd.DataFrame) -> str:
    """Costs until each accuracy: of TRL divided by those of rlzoo with the same seed."""
    rows = [["accuracy", "seconds of TRL", "of rlzoo", "ratio", "ratio of tokens"]]
    for accuracy in LEVELS:
        costs = {
            (side, column): [cost(run, column, accuracy) for _, run in runs.groupby("seed")]
            for side, runs in times.groupby("side")
            for column in ("seconds", "tokens")
        }
        row = [f"{accuracy:.0%}"]
        row += [f"{np.mean(costs[side, 'seconds']):.0f}" for side in ("trl", "rlzoo")]
        for column in ("seconds", "tokens"):
            ratios = np.divide(costs["trl", column], costs["rlzoo", column])
            row.append(f"{np.mean(ratios):.1f} ({min(ratios):.1f} to {max(ratios):.1f})")
        rows.append(row)
    return markdown_table(rows)


def plot(times: pd.DataFrame) -> Figure:
    figure = Figure(figsize=(6, 4), layout="constrained")
    axes = figure.subplots()
    for i, (side, name) in enumerate((("rlzoo", "rlzoo"), ("trl", "TRL"))):
        runs = times[times["side"] == side]
        for seed, run in runs.groupby("seed"):
            axes.plot(run["seconds"], 100 * run["accuracy"], f"C{i}", label=None if seed else name)
    axes.set(xlabel="processor seconds", ylabel="accuracy on held-out questions, %")
    axes.grid(alpha=0.3)
    axes.legend()
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--responses", type=int, default=9216)
    options = parser.parse_args()
    output, runs = ROOT / "outputs" / "time_to_accuracy", []
    shutil.rmtree(output, ignore_errors=True)
    for seed in range(options.seeds):
        for side, run in (("trl", run_trl), ("rlzoo", run_rlzoo)):
            folder = output / f"{side}_{seed}"
            run(folder, seed, options.responses)
            runs.append(pd.read_csv(folder / "times.csv").assign(side=side, seed=seed))
            print(f"{side}, seed {seed}:\n{runs[-1].to_string(index=False)}", flush=True)
    times = pd.concat(runs)
    times.to_csv(HERE / "times.csv", index=False, float_format="%.4g")
    plot(times).savefig(HERE / "figure.png", dpi=110)
    print(table(times))


if __name__ == "__main__":
    main()
