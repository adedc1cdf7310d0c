"""`max_staleness` against on-policy training, with an agent whose tool sleeps.

    rlzoo bench staleness [--staleness 0 3] [--engine transformers] [--episodes 32] [--steps 16]

The agent calls the tiny policy, sleeps for a log-normal time (median 1 s, sigma 1.2, at most 15 s),
and calls it again. The times are columns of the data, so a step has the same ones in each run. Each
run is a process of its own, without validation and checkpoints, and has one update a step. The last
line is JSON with, for each value of `--staleness`,
    seconds: from the start of the first episode to the end of the last step;
    speedup: the seconds of the run with 0 over these;
    same_prompts: whether each step had the prompts of the first run, in their order;
    idle_share: the mean of `time/idle_share`; largest_age: of a token, in updates;
    peak_episodes, peak_threads, peak_mb: at once in the trainer's process;
    load: of the machine, over the last minute of the run.
"""

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any

from rlzoo.errors import UserError, check_at_least
from rlzoo.evaluation.report.runs import read_run
from rlzoo.models.loading import TINY
from rlzoo_bench.helpers._runs import BARE

GROUP = 8
SIGMA = 1.2
LONGEST = 15.0  # times the median
MAX_TOKENS = 32  # of an answer
ENGINES = ("transformers", "vllm", "vllm_server")

Figures = dict[str, Any]


def write_questions(path: Path, count: int, median: float, seed: int) -> None:
    generator = Random(seed)
    with path.open("w") as file:
        for i in range(count):
            factors = [min(LONGEST, generator.lognormvariate(0, SIGMA)) for _ in range(GROUP)]
            row = {"question": f"What is {i} + 17?", "answer": str(i + 17)}
            print(json.dumps(row | {"sleeps": [median * x for x in factors]}), file=file)


@contextmanager
def engine_overrides(engine: str) -> Iterator[Sequence[str]]:
    """A server runs within the context."""
    if engine == "vllm_server":
        from rlzoo_bench.helpers._vllm_server import running_server

        with running_server(str(TINY), images=False) as address:
            yield "engine=vllm_server", f"engine.addresses=[{address}]"
    elif engine == "vllm":
        yield "engine=vllm", "engine.kv_cache_gb=0.25"
    else:
        yield ("engine=transformers",)


def run_overrides(args: argparse.Namespace, questions: Path) -> list[str]:
    return [
        *(override for override in BARE if not override.startswith("data.")),
        *("data=file", f"data.path={questions}", "data.val_prompts=1", "data/template=plain"),
        "report=false",
        "agent=rlzoo_bench.generation._slow_agent.solve",
        f"environment.max_episodes={args.max_episodes}",
        f"datamodule.prompts_per_epoch={args.episodes // GROUP}",
        f"datamodule.responses_per_prompt={GROUP}",
        f"datamodule.responses_per_step={args.episodes}",
        f"datamodule.max_response_tokens={MAX_TOKENS}",
        f"limits.max_responses={args.steps * args.episodes}",
        "algo.updates=1",
    ]


def measure(run_dir: Path, overrides: Sequence[str]) -> Figures:
    """Trains in another process.

    Raises:
        CalledProcessError: the run failed; its output is printed.
    """
    file = run_dir.with_suffix(".json")
    watch = (
        f"+callbacks.watch={{_target_: rlzoo_bench.generation._slow_agent.Watch, file: '{file}'}}"
    )
    command = [sys.executable, "-m", "rlzoo.run", f"run_dir={run_dir}", watch, *overrides]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode:
        print(done.stdout, file=sys.stderr)
        done.check_returncode()
    figures: Figures = json.loads(file.read_text())
    share = fmean(read_run(run_dir).values("time/idle_share"))
    return figures | {"idle_share": round(share, 3), "load": round(os.getloadavg()[0], 1)}


def compare(runs: dict[int, Figures]) -> None:
    """Adds to the figures of each run those that need another one."""
    prompt_ids = [figures.pop("prompt_ids") for figures in runs.values()]
    for figures, ids in zip(runs.values(), prompt_ids, strict=True):
        figures["same_prompts"] = ids == prompt_ids[0]
        if 0 in runs:
            figures["speedup"] = round(runs[0]["seconds"] / figures["seconds"], 2)


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="rlzoo bench staleness")
    parser.add_argument("--staleness", type=int, nargs="+", default=[0, 3])
    parser.add_argument("--engine", choices=ENGINES, default="transformers")
    parser.add_argument("--steps", type=int, default=16)
    parser.add_argument("--episodes", type=int, default=32, help="of a step")
    parser.add_argument("--max-episodes", type=int, default=1024, help="at once")
    parser.add_argument("--median", type=float, default=1.0, help="seconds of the tool")
    parser.add_argument("--seed", type=int, default=0, help="of the tool's times")
    parser.add_argument("--keep", type=Path, help="a new folder for the runs")
    args = parser.parse_args(argv)
    check_at_least("--steps", args.steps, 1)
    check_at_least("--staleness", min(args.staleness), 0)
    if args.episodes < GROUP or args.episodes % GROUP:
        raise UserError(f"--episodes {args.episodes}: use a multiple of the group size, {GROUP}.")
    if not 0 <= args.median < math.inf:
        raise UserError(f"--median {args.median}: use seconds of at least 0.")
    return args


def main(argv: Sequence[str]) -> None:
    args = parse_arguments(argv)
    runs: dict[int, Figures] = {}
    with tempfile.TemporaryDirectory() as temporary, engine_overrides(args.engine) as engine:
        folder = (args.keep or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        questions = folder / "questions.jsonl"
        num_prompts = args.steps * args.episodes // GROUP + 1  # one is held out
        write_questions(questions, num_prompts, args.median, args.seed)
        for max_staleness in dict.fromkeys(args.staleness):
            setting = f"datamodule.max_staleness={max_staleness}"
            overrides = [*run_overrides(args, questions), *engine, setting]
            runs[max_staleness] = measure(folder / str(max_staleness), overrides)
            print(f"{setting}: {runs[max_staleness]['seconds']:.1f} s", flush=True)
    compare(runs)
    print(json.dumps(runs))
