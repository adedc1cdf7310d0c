"""The log-prob gap and the processor time of training with top-p or top-k, against neither.

    rlzoo bench truncation gap [--model HuggingFaceTB/SmolLM2-135M-Instruct] [--engine vllm]
    rlzoo bench truncation time [--model tiny] [--updates 4]

`gap` runs one rollout step of GRPO in float32 for each setting. `time` compares top-p 0.95 with no
truncation, on one thread, in runs that take turns. It leaves out each run's first step, which has
the startup checks. Truncation changes which responses are sampled, so all of them train, and the
time is divided by their tokens. The last line is JSON with

    gap: `logprob_gap/mean` of each setting, in nats per token;
    time_ratio: processor seconds per token, top-p over none, as the median of paired runs;
        _low and _high are the smallest and the largest pair.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lightning import Callback

import rlzoo
from rlzoo.logs.loggers import read_rows
from rlzoo_bench.helpers._interleaved import figures, ratio, turns

SETTINGS: dict[str, dict[str, Any]] = {
    "none": {},
    "top_p=0.95": {"top_p": 0.95},
    "top_k=20": {"top_k": 20},
}
BARE_RUN: dict[str, Any] = {
    "data": "arithmetic",
    "sampler": "uniform",
    "logger": "csv",
    "num_threads": 1,
    "lr": 1e-9,
    "val_every": 0,
    "data.num_val": 1,
    "datamodule.responses_per_prompt": 4,
    "callbacks.validation": None,
    "callbacks.checkpoint": None,
    "callbacks.export": None,
    "callbacks.rollout_log.rollouts_every": 0,
}


class StepClock(Callback):
    """Records the process's CPU time at the end of each rollout step."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def on_boundary(self, *args: Any) -> None:
        self.times.append(time.process_time())


def distinct_rewards(completions: Sequence[str]) -> list[float]:
    """Gives each response an advantage, so that none skips its training pass."""
    return [float(i) for i in range(len(completions))]


def train(
    args: argparse.Namespace, setting: str, num_steps: int
) -> tuple[list[dict[str, str]], list[float]]:
    """Returns the metrics of each rollout step of a run, and the CPU time at its end."""
    clock = StepClock()
    sizes = {
        "algo.updates": args.updates,
        "datamodule.max_response_tokens": args.tokens,
        "datamodule.responses_per_step": args.responses,
        "datamodule.prompts_per_epoch": args.responses,
        "limits.max_responses": num_steps * args.responses,
    }
    with tempfile.TemporaryDirectory() as folder:
        rlzoo.train(
            model=args.model,
            engine=args.engine,
            reward=distinct_rewards,
            run_dir=folder,
            callbacks=[clock],
            **BARE_RUN | sizes | SETTINGS[setting],
        )
        rows = [row for row in read_rows(Path(folder) / "metrics.csv") if row["num_rollouts"]]
    return rows, clock.times[-num_steps:]


def gaps(args: argparse.Namespace) -> dict[str, float]:
    return {name: float(train(args, name, 1)[0][0]["logprob_gap/mean"]) for name in SETTINGS}


def time_ratio(args: argparse.Namespace) -> dict[str, float]:
    seconds: dict[str, list[float]] = {"top_p=0.95": [], "none": []}
    for repeat in range(args.repeats):
        for name in turns(seconds, repeat):
            rows, times = train(args, name, 1 + args.steps)
            tokens = float(rows[-1]["tokens/train"]) - float(rows[0]["tokens/train"])
            seconds[name].append((times[-1] - times[0]) / tokens)
    return figures("time_ratio", ratio(*seconds.values()))


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench truncation")
    parser.add_argument("figure", choices=("gap", "time"))
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--engine", default="transformers", choices=("transformers", "vllm"))
    parser.add_argument("--responses", type=int, default=16, help="per rollout step")
    parser.add_argument("--tokens", type=int, default=48, help="the response limit")
    parser.add_argument("--updates", type=int, default=4, help="per rollout step")
    parser.add_argument("--steps", type=int, default=2, help="timed steps per run")
    parser.add_argument("--repeats", type=int, default=3)
    args = parser.parse_args(argv)
    print(json.dumps({"gap": gaps(args)} if args.figure == "gap" else time_ratio(args)))
