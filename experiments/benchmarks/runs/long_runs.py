"""CPU time and memory to report on a long run, read its rollouts and summarize a study.

    rlzoo bench long_runs [--steps 200] [--prompts 512] [--responses 8] [--tokens 3000]
    git worktree add ../released b23dd29e
    rlzoo bench long_runs --against ../released --only report

The run is synthetic. It has random tokens, and its steps are hard links to two files, so it needs
little disk space. Each task gets a new process:

    report      the HTML report
    refresh     the report after one more step, as with --watch
    why         rlzoo why
    rollouts    the reward and length of every response; not measured in the other version
    study       the page of a study whose four runs share the steps

Imports are not timed, but count toward the peak memory. With --against, both versions run at the
same time on one shared core. The last line is JSON.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pandas as pd
import torch

from rlzoo.data.rollout_files import write_rollouts
from rlzoo.errors import check_at_least
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import Prompt, Rollouts
from rlzoo_bench import ROOT
from rlzoo_bench.helpers._interleaved import one_core
from rlzoo_bench.versions.start import require_checkout

TASKS = ("report", "refresh", "why", "rollouts", "study")
NUM_FILES = 2
STUDY_RUNS = 4
PROMPT_TOKENS = 100


def random_step(step: int, options: argparse.Namespace, vocabulary_size: int) -> Rollouts:
    """Returns a step whose prompts have random pass rates, and whose tokens are random."""
    generator = torch.Generator().manual_seed(options.seed * NUM_FILES + step)
    uniform = partial(torch.rand, generator=generator)
    groups = (options.prompts, options.responses)
    shape = (options.prompts * options.responses, options.tokens)
    correct = (uniform(groups) < uniform(options.prompts, 1)).float()
    parts = {"accuracy": correct, "style": uniform(groups) / 10} if options.shaped else {}
    rewards = correct + parts.get("style", 0.0)
    logprobs = -uniform(shape)
    prompt_ids = tuple(range(PROMPT_TOKENS))
    return Rollouts(
        prompts=[
            Prompt(f"train/{step}/{i}", f"Question {i}. " * 20, "4", token_ids=prompt_ids)
            for i in range(options.prompts)
        ],
        group_ids=torch.arange(options.prompts).repeat_interleave(options.responses),
        responses=[*torch.randint(vocabulary_size, shape, generator=generator)],
        engine_logprobs=[*logprobs],
        scores={"old_logprobs": [*(logprobs + uniform(shape) / 1000)]},
        rewards=rewards.flatten(),
        parts={name: values.flatten() for name, values in parts.items()},
        advantages=(rewards - rewards.mean(1, keepdim=True)).flatten(),
        verdicts=correct.flatten().char(),
        truncated=torch.zeros(shape[0], dtype=torch.bool),
        rollout_step=step,
        policy_version=step,
    )


def write_steps(folder: Path, options: argparse.Namespace) -> list[Path]:
    tokenizer = load_tokenizer("tiny")
    files = [folder / f"{step}.parquet" for step in range(NUM_FILES)]
    for step, file in enumerate(files):
        write_rollouts(file, random_step(step, options, len(tokenizer)), tokenizer)
    return files


def write_run(
    run_dir: Path, files: Sequence[Path], num_steps: int, options: argparse.Namespace, seed: int = 0
) -> None:
    """Writes a run that is still training. Two consecutive seeds have the same learning rate."""
    (run_dir / "rollouts").mkdir(parents=True)
    for step in range(num_steps):
        os.link(files[step % len(files)], run_dir / "rollouts" / f"step_{step:06d}.parquet")
    config = {"model": {"path": "tiny"}, "seed": seed % 2, "lr": 1e-6 * (1 + seed // 2)}
    (run_dir / "config.yaml").write_text(json.dumps(config))
    metrics = pd.DataFrame({"rollout_step": range(num_steps + 1)})
    metrics["responses"] = metrics["rollout_step"] * options.prompts * options.responses
    metrics["tokens"] = metrics["responses"] * options.tokens
    metrics["accept_rate"] = 0.5
    metrics["reward"] = 0.55 if options.shaped else 0.5
    metrics["val/avg_at_8"] = 0.3 + (0.2 + seed / 100) * metrics["rollout_step"] / num_steps
    metrics.to_csv(run_dir / "metrics.csv", index=False)


def measure(
    checkout: Path, task: str, files: Sequence[Path], options: argparse.Namespace
) -> dict[str, float]:
    """Runs a task with the rlzoo in `checkout`, on a new folder."""
    with tempfile.TemporaryDirectory(dir=files[0].parent) as name:
        folder = Path(name)
        if task == "study":
            for seed in range(STUDY_RUNS):
                write_run(folder / str(seed), files, options.steps // STUDY_RUNS, options, seed)
                (folder / str(seed) / "summary.json").write_text('{"updates": 1}')
        else:
            write_run(folder, files, options.steps, options)
        command = [sys.executable, "-P", Path(__file__).with_name("_timed_reads.py"), task, folder]
        variables = os.environ | {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
        output = subprocess.check_output([*map(str, command)], env=variables, text=True)
    costs: dict[str, float] = json.loads(output.splitlines()[-1])
    return costs


def measure_versions(
    task: str, files: Sequence[Path], options: argparse.Namespace
) -> dict[str, float]:
    measure_in = partial(measure, task=task, files=files, options=options)
    if options.against is None or task == "rollouts":
        return measure_in(ROOT)
    with one_core(), ThreadPoolExecutor(2) as pool:
        this, other = pool.map(measure_in, (ROOT, options.against.absolute()))
    ratio = round(this["seconds"] / other["seconds"], 3)
    return this | {f"other_{name}": value for name, value in other.items()} | {"ratio": ratio}


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench long_runs", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--steps", type=int, default=200, help="saved rollout steps")
    parser.add_argument("--prompts", type=int, default=512, help="prompts in a step")
    parser.add_argument("--responses", type=int, default=8, help="responses to a prompt")
    parser.add_argument("--tokens", type=int, default=3000, help="tokens in a response")
    parser.add_argument(
        "--shaped",
        action="store_true",
        help="add a second reward function, so that a report includes the analysis of rlzoo why",
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", nargs="+", choices=TASKS, default=TASKS, help="tasks to measure")
    parser.add_argument("--against", type=Path, help="folder of another version")
    options = parser.parse_args(argv)
    check_at_least("--steps", options.steps, STUDY_RUNS)
    check_at_least("--prompts", options.prompts, 1)
    check_at_least("--responses", options.responses, 2)
    check_at_least("--tokens", options.tokens, 1)
    if options.against is not None:
        require_checkout(options.against)
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        files = write_steps(Path(folder), options)
        print(f"A step's file has {files[0].stat().st_size / 1e6:,.1f} MB.", flush=True)
        for task in options.only:
            results[task] = measure_versions(task, files, options)
            figures = ", ".join(f"{name} {value:,g}" for name, value in results[task].items())
            print(f"{task:<10}{figures}", flush=True)
    print(json.dumps(results))
