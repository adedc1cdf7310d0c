"""Whether a program gets its memory back after each `rlzoo.train`.

    rlzoo bench release [--model MODEL] [--runs 5]

Each run trains for one small step, with a callback. The program keeps all callbacks and results,
and collects no garbage itself. Python frees a model as narrow as the tiny policy only at its next
collection. Prints one line of JSON with
    imports_gb: resident memory after importing rlzoo's training code and its libraries;
    during_gb, after_gb: resident memory at the end of each run's step, and after the run;
    freed: whether the policy of each run was freed when `rlzoo.train` returned;
    growth_gb: the largest of `after_gb`, minus `imports_gb`;
    passed: whether every policy was freed, and `growth_gb` is at most 0.7.
"""

import argparse
import json
import tempfile
import weakref
from pathlib import Path
from typing import Any

import psutil
from lightning import Callback

import rlzoo
import rlzoo.launch.training
from rlzoo_bench.runs.checkpoints import RESPONSES_PER_STEP, SETTINGS, arbitrary_reward

MAX_GROWTH_GB = 0.7


def resident_gb() -> float:
    return round(float(psutil.Process().memory_info().rss) / 1e9, 3)


class PolicyWatch(Callback):
    """Notes the resident memory of a step, and refers to its policy weakly."""

    def on_boundary(self, run: Any, algo: Any) -> None:
        self.policy = weakref.ref(algo.policy)
        self.resident_gb = resident_gb()


def measure_runs(model: str, num_runs: int) -> dict[str, Any]:
    imports_gb = resident_gb()
    watches = [PolicyWatch() for _ in range(num_runs)]
    results = []
    freed = []
    after_gb = []
    for watch in watches:
        with tempfile.TemporaryDirectory() as folder:
            result = rlzoo.train(
                model=model,
                reward=arbitrary_reward,
                callbacks=[watch],
                run_dir=str(Path(folder, "run")),
                max_responses=RESPONSES_PER_STEP,
                **SETTINGS,
            )
        results.append(result)
        freed.append(watch.policy() is None)
        after_gb.append(resident_gb())
    growth_gb = round(max(after_gb) - imports_gb, 3)
    return {
        "imports_gb": imports_gb,
        "during_gb": [watch.resident_gb for watch in watches],
        "after_gb": after_gb,
        "freed": freed,
        "growth_gb": growth_gb,
        "passed": all(freed) and growth_gb <= MAX_GROWTH_GB,
    }


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench release", description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--runs", type=int, default=5)
    args = parser.parse_args(argv)
    print(json.dumps(measure_runs(args.model, args.runs)))
