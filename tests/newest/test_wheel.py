"""rlzoo's wheel trains beside the newest libraries, outside the checkout."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LOCKED_PYTHON = ROOT / ".venv" / "bin" / "python"
ALONE = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
SHORT = (  # two rollout steps
    *("sampler=uniform", "limits.max_responses=64", "data.num_val=4", "report=false"),
    *("datamodule.responses_per_step=32", "datamodule.prompts_per_epoch=8"),
)
TOLERANCE = 0.05  # of avg@8; other rounding gives other responses, as another seed does


def train(python: Path | str, folder: Path, run_dir: Path, *overrides: str) -> dict:
    """The summary of a run that is started in a folder, with its versions and command."""
    command = [python, "-m", "rlzoo.run", "algo=grpo", *overrides, f"run_dir={run_dir}"]
    done = subprocess.run(command, cwd=folder, env=ALONE, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    files = (run_dir / name for name in ("summary.json", "environment.json"))
    summary, environment = (json.loads(file.read_text()) for file in files)
    return summary | environment


def train_wheel(folder: Path, *overrides: str) -> dict:
    run = train(sys.executable, folder, folder / "newest", *overrides)
    assert Path(run["command"][0]).is_relative_to(sys.prefix)
    assert f"torch=={run['packages']['torch']}\n" not in (ROOT / "requirements/cpu.txt").read_text()
    return run


@pytest.mark.parametrize(
    "overrides",
    [("model.quantization=nf4", "+model.lora.r=2"), ("strategy=deepspeed_zero3",)],
    ids=["qlora", "zero3"],
)
def test_a_short_run_trains_and_saves(overrides, tmp_path):
    run = train_wheel(tmp_path, *SHORT, *overrides)
    assert run["updates"] > 0 and run["exported"]


@pytest.mark.slow
def test_the_main_job_learns_as_with_the_lock(tmp_path):
    newest = train_wheel(tmp_path, "sampler=gvm")
    locked = train(LOCKED_PYTHON, ROOT, tmp_path / "locked", "sampler=gvm")
    for run in (locked, newest):
        first, last = run["val_avg_at_8_first"], run["val_avg_at_8_last"]
        print(f"\navg@8 went from {first:.1%} to {last:.1%} with {run['packages']}")
    assert locked["val_avg_at_8_last"] > 2 * locked["val_avg_at_8_first"]
    for key in ("val_avg_at_8_first", "val_avg_at_8_last"):
        assert newest[key] == pytest.approx(locked[key], abs=TOLERANCE)
