"""The agent of examples/agent.py, validated on records with names that it has not trained on.

python -m experiments.agents.notes [--samplers uniform gvm] [--seeds 0 1 2] [--engine vllm]
"""

import argparse
import json
from pathlib import Path
from typing import Any

import rlzoo
from examples.agent import NAMES, SETTINGS, records, solve
from experiments.agents.results import OUTPUTS, add_result, validations


def train_notes(name: str, seed: int, **settings: Any) -> rlzoo.TrainedRun:
    held_out = OUTPUTS / f"{name}.jsonl"
    write_rows(held_out, records(32, NAMES[8:], seed=99))
    return rlzoo.train(
        data=records(256, NAMES[:8], seed),
        seed=seed,
        run_dir=str(OUTPUTS / name),
        val_path=str(held_out),
        val_responses=4,
        val_every=1000,  # at the start and at the end
        prompts_per_epoch=16,
        num_warmup_steps=0,
        num_threads=1,
        report=False,
        **{"algo.updates": 1, "callbacks.export": None, "callbacks.checkpoint": None},
        **SETTINGS,
        **settings,
    )


def train(sampler: str, engine: str, seed: int) -> None:
    name = f"notes-{sampler}-{engine}-{seed}"
    run = train_notes(name, seed, agent=solve, sampler=sampler, engine=engine)
    scores = validations(run, "val/avg_at_4")
    row = {
        "sampler": sampler,
        "engine": engine,
        "seed": seed,
        "start": scores[0],
        "end": scores[-1],
    }
    add_result("notes", row)


def write_rows(path: Path, rows: list[dict[str, str]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samplers", nargs="+", default=["uniform", "gvm"])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--engine", default="transformers")
    args = parser.parse_args()
    for seed in args.seeds:
        for sampler in args.samplers:
            train(sampler, args.engine, seed)
