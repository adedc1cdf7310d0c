"""Processor seconds of a rollout step with GPT-2, in rlzoo and in TRL, and rlzoo's memory.

    make trl
    python experiments/sentiment/speed.py [--pairs 3] [--steps 5]

Both sides run alternately with one thread, on the same prompts, sizes and classifier, with a KL
penalty. The first step of a process is left out. Needs an idle machine.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from typing import Any

import pandas as pd
import yaml
from lightning import Callback

ROOT = Path(__file__).parents[2]
TRL = ROOT / "build/oracles/trl/bin/python"
PHASES = {  # column of metrics.csv: what it is called in the table
    "time/sampling/train": "generation",
    "time/verifying/train": "reward",
    "time/scoring": "log-probs of the reference",
    "time/training": "training",
}


class Clock(Callback):
    """Adds the processor seconds of the process so far to metrics.csv."""

    def on_boundary(self, run: Any, algo: Any) -> None:
        run.row["processor_seconds"] = time.process_time()


def run_rlzoo(folder: Path, steps: int) -> tuple[list[float], dict[str, float], dict[str, Any]]:
    """(processor seconds of each step, seconds by phase, forecast.json)."""
    variants = yaml.safe_load((ROOT / "experiments/sentiment/variants.yaml").read_text())
    settings = [x for x in variants["common"] if not x.lstrip("+").startswith("callbacks.valid")]
    settings += [*variants["variants"]["kl"], f"limits.max_responses={16 * (steps + 1)}"]
    settings += ["callbacks.validation=null", "callbacks.checkpoint=null", "report=false"]
    settings += ["+callbacks.clock._target_=experiments.sentiment.speed.Clock", "num_threads=1"]
    command = [sys.executable, "-m", "rlzoo.run", *settings, f"run_dir={folder}"]
    subprocess.run(command, check=True, cwd=ROOT, env=environment(), stdout=subprocess.DEVNULL)
    metrics = pd.read_csv(folder / "metrics.csv")
    seconds = metrics["processor_seconds"].diff().dropna().tolist()
    phases = {name: float(metrics[column].iloc[1:].median()) for column, name in PHASES.items()}
    return seconds, phases, json.loads((folder / "forecast.json").read_text())


def run_trl(folder: Path, steps: int) -> list[float]:
    """Processor seconds of each step."""
    options = ["--timing", "--every", "0", "--steps", str(steps + 1), "--output", str(folder)]
    command = [str(TRL), "experiments/sentiment/with_trl.py", *options]
    output = subprocess.run(
        command, check=True, cwd=ROOT, env=environment(), capture_output=True, text=True
    )
    return [float(x) for x in re.findall(r"step cpu ([\d.]+)", output.stdout)][1:]


def environment() -> dict[str, str]:
    return os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--steps", type=int, default=5)
    options = parser.parse_args()
    folder, ratios = ROOT / "outputs" / "sentiment_speed", list[float]()
    shutil.rmtree(folder, ignore_errors=True)
    for pair in range(options.pairs):
        trl = median(run_trl(folder / f"trl_{pair}", options.steps))
        seconds, phases, memory = run_rlzoo(folder / f"rlzoo_{pair}", options.steps)
        ratios.append(trl / median(seconds))
        print(f"pair {pair}: TRL {trl:.1f} s, rlzoo {median(seconds):.1f} s a step", flush=True)
    print(f"TRL over rlzoo: {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    print("rlzoo by phase, s: " + ", ".join(f"{name} {s:.1f}" for name, s in phases.items()))
    measured = max(memory["measured"].values()) / 1e9
    estimated = max(sum(parts.values()) for parts in memory["on_paper"].values()) / 1e9
    print(f"memory: {measured:.2f} GB measured, {estimated:.2f} estimated")


if __name__ == "__main__":
    main()
