"""The checks of `rlzoo doctor`: packages, GPUs, memory, disk, the engine and a rollout step."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from importlib import metadata
from pathlib import Path
from typing import Literal, NamedTuple

import torch
from packaging.requirements import Requirement

from rlzoo.engines.auto import why_not_vllm
from rlzoo.errors import install_command
from rlzoo.logs.machine import machine_bytes
from rlzoo.loop.launch.run_dir import installed
from rlzoo.utils.cluster import DRIVER, driver_version, why_no_cuda

# The pip extras of setup.cfg that `rlzoo doctor` reports. Each maps to a pair: the package to look
# for, and the feature that needs it.
EXTRAS = {
    "vllm": ("vllm", "sampling on GPUs"),
    "deepspeed": ("deepspeed", "strategy=deepspeed_*"),
    "peft": ("peft", "model.lora"),
    "qlora": ("bitsandbytes", "model.quantization"),
    "gguf": ("gguf", "converting GGUF files"),
    "agents": ("openai", "agent="),
    "tasks": ("reasoning-gym", "data=reasoning_gym"),
    "curate": ("datasketch", "near duplicates in rlzoo curate"),
    "wandb": ("wandb", "logger=wandb"),
    "mlflow": ("mlflow-skinny", "logger=mlflow"),
}
MIN_MEMORY = 4e9  # bytes of memory that training the tiny policy needs
MIN_DISK = 5e9  # bytes of disk space for the tiny policy's checkpoints
# Config overrides for a training run that ends after one rollout step.
STEP = (
    "sampler=uniform engine=transformers datamodule.prompts_per_epoch=8 limits.max_responses=64"
    " datamodule.responses_per_step=64 data.num_val=8 val_every=0 report=false"
    " callbacks.export=null"
).split()


class Finding(NamedTuple):
    mark: Literal["ok", "-", "FIX"]  # "-" marks a note that needs no action.
    name: str
    text: str


def findings(quick: bool) -> Iterator[Finding]:
    """Runs the checks, the fastest first, and yields the result of each."""
    yield packages(metadata.requires("rlzoo-llm") or [])
    for extra, (package, use) in EXTRAS.items():
        if release := installed(package) or installed(f"{package}-cpu"):
            yield Finding("ok", extra, release)
        else:
            yield Finding("-", extra, f"not installed; for {use}: {install_command(extra)}")
    yield gpus()
    yield enough("memory", machine_bytes(), MIN_MEMORY, "of this machine or its container")
    yield enough("disk", shutil.disk_usage(Path()).free, MIN_DISK, "free here, for outputs/")
    reason = why_not_vllm()
    engine = "vllm with trainer=gpu" if reason is None else f"transformers ({reason})"
    yield Finding("ok", "engine", f"engine=auto is {engine}")
    if not quick:
        yield training_step()


def packages(required: Sequence[str]) -> Finding:
    """Checks whether the required packages are installed in supported versions.

    Args:
        required: the requirements in rlzoo's package metadata. Those of extras are skipped.
    """
    missing = []
    for requirement in map(Requirement, required):
        if requirement.marker is not None and not requirement.marker.evaluate({"extra": ""}):
            continue
        version = installed(requirement.name)
        if version is None or not requirement.specifier.contains(version, prereleases=True):
            text = f"{requirement.name}{requirement.specifier}"
            missing.append(f"{text} (installed: {version or 'none'})")
    if missing:
        return Finding("FIX", "packages", f"pip install {', '.join(missing)}")
    python = sys.version.partition(" ")[0]
    return Finding("ok", "packages", f"Python {python}, torch {torch.__version__}, and the rest")


def gpus() -> Finding:
    reason = why_no_cuda()
    if reason is not None:
        has_gpu = driver_version(DRIVER) is not None
        return Finding("FIX" if has_gpu else "-", "GPU", f"none: {reason}")
    devices = [torch.cuda.get_device_properties(i) for i in range(torch.cuda.device_count())]
    names = ", ".join(f"{gpu.name} ({gpu.total_memory / 1e9:.0f} GB)" for gpu in devices)
    return Finding("ok", "GPU", f"{names}; driver {driver_version(DRIVER)}")


def enough(name: str, size: float, minimum: float, description: str) -> Finding:
    mark: Literal["ok", "FIX"] = "ok" if size >= minimum else "FIX"
    text = f"{size / 1e9:.0f} GB {description}; at least {minimum / 1e9:.0f} are needed"
    return Finding(mark, name, text)


def training_step() -> Finding:
    """Trains for one rollout step in a subprocess, as a user would, and reports the outcome."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "rlzoo.run", *STEP, f"run_dir={folder}/run"]
        began = time.monotonic()
        done = subprocess.run(command, capture_output=True, text=True, env=os.environ)
        seconds = time.monotonic() - began
    if done.returncode == 0:
        return Finding("ok", "training", f"a rollout step of 64 responses, {seconds:.0f} s in all")
    message = " ".join(done.stderr.split())[-500:]
    return Finding("FIX", "training", f"a rollout step ended with {done.returncode}: {message}")
