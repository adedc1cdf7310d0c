"""Short runs of rlzoo on the stand-in, with the settings of `rlzoo doctor`."""

import csv
import json
from pathlib import Path
from typing import Any

from rlzoo.cli.doctor_training import NUM_UPDATES, Stage
from rlzoo.models.rounding import ENGINE_KERNELS
from tests.cuda_wheels.commands import Outcome, run
from tests.cuda_wheels.machine import Machine

RLZOO_RUN = ("python", "-m", "rlzoo.run")
RUN_DIR = "run"
MAX_GAP = ENGINE_KERNELS["bfloat16"]  # nats
# Inductor names a kernel after its operations. These tell the activation's backward pass and the
# two passes over a tile of logits from the kernels of vLLM.
COMPILED_KERNELS = (("silu_backward",), ("amax", "arange", "exp"), ("gather", "arange", "exp"))
# The doctor's own limit expects a GPU's speed, and a processor that compiles for one run at a time.
DOCTOR = ("rlzoo", "doctor", "--timeout", "1800")


def training_settings(*overrides: str, num_gpus: int = 1, engine: str = "vllm") -> list[str]:
    """Returns the settings for two updates of GRPO with GVM, with a check of every weight sync.

    Args:
        overrides: replace the doctor's settings of the same name.
    """
    settings = [*Stage(num_gpus, engine).settings(), f"run_dir={RUN_DIR}", *overrides]
    by_name = {setting.partition("=")[0]: setting for setting in settings}
    return [*by_name.values()]


def train(
    folder: Path,
    *overrides: str,
    machine: Machine = Machine(),  # noqa: B008 (frozen)
    engine: str = "vllm",
    **options: Any,
) -> Outcome:
    """Runs `training_settings` on all GPUs of the machine, and asserts that it has trained.

    Args:
        options: of `run`.
    """
    settings = training_settings(*overrides, num_gpus=machine.num_gpus, engine=engine)
    outcome = run([*RLZOO_RUN, *settings], folder, machine, **options).check()
    assert_trained(folder)
    return outcome


def assert_trained(folder: Path, num_updates: int = NUM_UPDATES) -> None:
    """Asserts that the run has made its updates, and that the engine has followed them."""
    with (folder / RUN_DIR / "metrics.csv").open() as file:
        steps = [row for row in csv.DictReader(file) if row["logprob_gap/mean"]]
    gaps = [float(step["logprob_gap/mean"]) for step in steps]
    print("mean gaps between the log-probs of engine and trainer:", gaps)
    summary = json.loads((folder / RUN_DIR / "summary.json").read_text())
    assert summary["updates"] == num_updates
    assert gaps
    assert all(0 < gap < MAX_GAP for gap in gaps)


def assert_compiled(outcome: Outcome) -> None:
    """Asserts that the trainer's compiled kernels have run."""
    for operations in COMPILED_KERNELS:
        assert any(all(x in name for x in operations) for name in outcome.calls["triton"])


def engine_log(folder: Path) -> str:
    return (folder / RUN_DIR / "vllm.log").read_text(errors="replace")
