"""`rlzoo bench mixture`: the shares of a mixture's sources under each sampler.

Trains the tiny policy on two files of questions and a task without answers, with the weights 0.5,
0.3 and 0.2. The last line is JSON with the percentages of prompts and responses by sampler, and:
    largest_gap: between a source's share of the prompts and its weight, in percentage points.
"""

import argparse
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pandas as pd

import rlzoo
from rlzoo.errors import check_at_least

WEIGHTS = {"first": 0.5, "second": 0.3, "no answers": 0.2}
PROMPTS_PER_EPOCH = 32


def variety(completions: Sequence[str], **columns: Any) -> list[float]:
    """A reward that calls no response correct: the number of different characters, over 37."""
    return [len({*text}) / 37 for text in completions]


def train(sampler: str, first: str, second: str, prompts: int, run_dir: Path) -> None:
    topics = [f"Write {count} words." for count in range(100)]
    sources = {
        "first": rlzoo.Source(first, WEIGHTS["first"]),
        "second": rlzoo.Source(second, WEIGHTS["second"]),
        "no answers": rlzoo.Source(topics, WEIGHTS["no answers"], reward=variety),
    }
    settings: dict[str, Any] = {
        "trainer.max_epochs": -(-prompts // PROMPTS_PER_EPOCH),
        "limits.max_responses": None,
        "datamodule.max_prompt_tokens": 512,
        "datamodule.max_response_tokens": 16,
        "datamodule.on_too_long": "drop",
        "datamodule.prompts_per_epoch": PROMPTS_PER_EPOCH,
        "datamodule.responses_per_prompt": 2,
        "datamodule.responses_per_step": 32,
        "callbacks.validation": None,
        "callbacks.checkpoint": None,
        "callbacks.export": None,
        "num_threads": 1,
        "logger": "csv",
        "report": False,
        **({"sampler.pilots": 2} if sampler == "gvm" else {}),
    }
    rlzoo.train(data=sources, sampler=sampler, run_dir=str(run_dir), **settings)


def shares(run_dir: Path) -> dict[str, dict[str, float]]:
    """Percentages of each source, of the prompts that got a budget and of the responses."""
    tables = {"prompts": "budgets/plan_*.parquet", "responses": "rollouts/step_*.parquet"}
    result = {}
    for name, pattern in tables.items():
        sources = pd.concat(pd.read_parquet(file).source for file in run_dir.glob(pattern))
        result[name] = {x: round(100 * float((sources == x).mean()), 1) for x in WEIGHTS}
    return result


def main(argv: Sequence[str]) -> None:
    """Prints the log of each run, and one line of JSON."""
    parser = argparse.ArgumentParser(prog="rlzoo bench mixture")
    parser.add_argument("--first", default="gsm8k", help="name or file of the first source")
    parser.add_argument("--second", default="mawps", help="and of the second")
    parser.add_argument("--prompts", type=int, default=1000, help="of each run, at least")
    parser.add_argument("--samplers", nargs="+", default=["uniform", "auto", "gvm"], help="names")
    options = parser.parse_args(argv)
    check_at_least("--prompts", options.prompts, 1)
    figures = {}
    with tempfile.TemporaryDirectory() as folder:
        for sampler in options.samplers:
            train(sampler, options.first, options.second, options.prompts, Path(folder) / sampler)
            figures[sampler] = shares(Path(folder) / sampler)
    gaps = [
        abs(x["prompts"][name] - 100 * w) for x in figures.values() for name, w in WEIGHTS.items()
    ]
    print(json.dumps({"largest_gap": round(max(gaps), 1)} | figures))
