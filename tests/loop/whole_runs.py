"""Starts, awaits, kills and compares whole runs."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM

from rlzoo.models.checkpoints import full_weights
from rlzoo.models.paths import TINY
from rlzoo_bench.helpers._equal import equal_but_time
from tests.helpers import warm
from tests.helpers.forked import Program, Ranks

ROOT = Path(__file__).parents[2]
SMALL = (
    "num_threads=1",
    "val_every=2",
    "data.num_train=64",
    "data.num_val=8",
    "datamodule.prompts_per_epoch=16",
    "datamodule.responses_per_prompt=4",
    "datamodule.responses_per_step=32",  # two rollout steps an epoch
    "datamodule.max_response_tokens=32",  # most of the tiny policy's answers have fewer
    "sampler=gvm",
    "sampler.pilots=2",
    "limits.max_responses=128",  # two epochs of 64 responses, half of them pilots
    "algo.updates=2",
    "report=false",
)
SHORT_RESPONSES = (  # A checksum stands in for the verifier, so every group has mixed rewards.
    "datamodule.max_response_tokens=4",
    "datamodule.temperature=2",
    "~reward.parts.accuracy",
    "+reward.parts.checksum._target_=tests.lightning_table.programs.checksum",
    "reward.verdict=checksum",
    "reward.correct_above=0.5",
)
ONLY_TRAINING = ("callbacks.validation=null", "callbacks.export=null")


def one_layer_model(folder: Path) -> str:
    """The override for the tiny policy's first layer, whose shards need fewer collective calls."""
    shutil.copytree(TINY, folder)
    depth = {"num_hidden_layers": 1, "layer_types": ["full_attention"]}
    AutoModelForCausalLM.from_pretrained(TINY, **depth).save_pretrained(folder)
    return f"model.path={folder}"


def start(run_dir: Path, *overrides: str, program: str = "rlzoo.run", cwd: Path = ROOT) -> Program:
    """A run in a process of its own; of several ranks, the first starts the others."""
    arguments = [f"run_dir={run_dir}", *overrides]
    return Program(program, arguments, run_dir.with_suffix(".txt"), cwd=cwd)


def start_anew(run_dir: Path, *overrides: str) -> subprocess.Popen:
    """The same from a shell, imports included."""
    command = [sys.executable, "-m", "rlzoo.run", f"run_dir={run_dir}", *overrides]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    env = os.environ | {"OMP_NUM_THREADS": "1"}
    return subprocess.Popen(command, cwd=ROOT, env=env, **options)


def finish(process: Program | Ranks | subprocess.Popen, expected: int = 0) -> str:
    output, _ = process.communicate(timeout=600)  # a slow machine takes over 240
    assert process.returncode == expected, output
    return output


def run(run_dir: Path, *overrides: str, expected: int = 0) -> str:
    """The output of a run: in this process, but for one with a number of ranks, each in its own."""
    devices = [option for option in overrides if option.startswith("trainer.devices=")]
    if devices:
        arguments, said = [f"run_dir={run_dir}", *overrides], run_dir.with_suffix(".txt")
        count = int(devices[-1].removeprefix("trainer.devices="))
        return finish(Ranks("rlzoo.run", arguments, said, count=count), expected)
    outcome = warm.run(run_dir, *overrides, small=False)
    assert outcome.code == expected, outcome.output
    return outcome.output


def weights(run_dir: Path) -> dict[str, torch.Tensor]:
    checkpoint = run_dir / "checkpoints" / "last.ckpt"
    return full_weights(checkpoint)


def summary_of(run_dir: Path) -> dict:
    return json.loads((run_dir / "summary.json").read_text())


def assert_same_results(run_dir: Path, other: Path) -> None:
    assert equal_but_time(run_dir / "metrics.csv", other / "metrics.csv") == []
    assert equal_but_time(run_dir / "ledger.csv", other / "ledger.csv") == []
    ours, theirs = weights(run_dir), weights(other)
    assert ours.keys() == theirs.keys()
    assert all(torch.equal(ours[name], theirs[name]) for name in ours)


def assert_same_run(run_dir: Path, other: Path) -> None:
    assert_same_results(run_dir, other)
    for folder in ("rollouts", "budgets"):
        names = [sorted(p.name for p in (d / folder).iterdir()) for d in (run_dir, other)]
        assert names[0] == names[1]


def killed_after(step: int, run_dir: Path, *options: str) -> None:
    """Starts a run and kills it at a moment that comes soon after so many rollout steps."""
    process = start(run_dir, *options)
    wait_for(run_dir / "rollouts" / f"step_{step - 1:06d}.parquet", process)
    time.sleep(random.Random(step).uniform(0.0, 0.3))
    process.send_signal(signal.SIGKILL)
    process.wait()


def wait_for(path: Path, process: Program | Ranks) -> None:
    deadline = time.monotonic() + 120
    while not path.exists():
        assert process.poll() is None and time.monotonic() < deadline, process.communicate()[0]
        time.sleep(0.01)


UNIFORM = (*(o for o in SMALL if not o.startswith(("sampler", "limits"))), "sampler=uniform")
