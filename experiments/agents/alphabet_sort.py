"""Trains SmolLM2-135M-Instruct on verifiers' alphabet-sort, and classifies its answers.

python -m experiments.agents.alphabet_sort [--seeds 0 1 2]

Each task has one turn and two names, so copying the names solves about half of the tasks.
"""

import argparse
import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pandas as pd

import rlzoo
from examples.verifiers_env.loading import load
from experiments.agents.results import FOLDER, OUTPUTS, add_result
from experiments.agents.stand_in_data import local_datasets
from rlzoo.models.tokenizer import load_tokenizer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CONF = FOLDER.resolve().parents[1] / "examples/verifiers_env/conf"
TASKSET = {"max_turns": 1, "min_names_per_turn": 2, "max_names_per_turn": 2}
NUM_TASKS = 1024
SETTINGS = (
    f"hydra.searchpath=[file://{CONF}]",
    "experiment=verifiers",
    "environment.id=alphabet-sort",
    "environment.settings={taskset: " + str(TASKSET).replace("'", "") + "}",
    f"environment.num_tasks={NUM_TASKS}",
    f"model={MODEL}",
    *("engine=transformers", "sampler=uniform", "lr=2e-5", "num_warmup_steps=0"),
    *("responses_per_step=32", "max_response_tokens=32", "max_responses=192"),
    # This validates 64 tasks at the start and at the end.
    *("val_responses=1", "val_every=1000"),
    *("num_threads=1", "report=false", "callbacks.export=null", "callbacks.checkpoint=null"),
)


def classify(answer: str, info: Mapping[str, Any]) -> dict[str, bool]:
    """Compares the lines between an answer's tags with the names of its task."""
    listed = info["user_turns"][0].splitlines()[0].partition(": ")[2].split(", ")
    in_order = info["ground_truths"][0]
    tagged = re.search("<alphabetical_sorted>(.*?)</alphabetical_sorted>", answer, re.DOTALL)
    lines = tagged[1].split() if tagged else []
    return {
        "tagged": tagged is not None,
        "mentions_a_name": any(name in line for name in listed for line in lines),
        "both_names": sorted(lines) == sorted(listed),
        "copied_order": lines == listed,
        "correct": lines == in_order,
        "needs_swap": listed != in_order,
        "swapped_correctly": lines == in_order != listed,
    }


def train(seed: int) -> None:
    started = time.process_time()
    run_dir = Path(f"alphabet-sort-{seed}")
    rlzoo.train(*SETTINGS, seed=seed, run_dir=str(run_dir))
    tasks = load("alphabet-sort", {"taskset": TASKSET}, NUM_TASKS).tasks
    tokenizer = load_tokenizer(MODEL)
    for file in sorted(run_dir.glob("validation/*.parquet")):
        table = pd.read_parquet(file)
        answers = [tokenizer.decode(x.response_ids[x.generated]) for x in table.itertuples()]
        infos = [tasks[key].data.info for key in table["prompt_id"]]
        counts = pd.DataFrame(map(classify, answers, infos, strict=True)).sum().to_dict()
        row = {"seed": seed, "step": int(file.stem.partition("_")[2]), "tasks": len(table)}
        row |= {"reward": round(float(table["reward"].mean()), 4), **counts}
        row |= {"first_answer": answers[0], "cpu_seconds": round(time.process_time() - started)}
        add_result("alphabet_sort", row)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    seeds = parser.parse_args().seeds
    with local_datasets(OUTPUTS / "verifiers"):
        for seed in seeds:
            train(seed)
