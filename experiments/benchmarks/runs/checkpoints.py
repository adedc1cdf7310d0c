"""The size of a LoRA checkpoint, and the time to identify the weights of a model.

    rlzoo bench checkpoints [--trained MODEL] [--identified MODEL] [--rank 16]

Prints one line of JSON with
    checkpoint_mb, adapter_mb, model_mb: the last checkpoint, the adapter file and the merged model;
    resumes_equal: whether a run that is resumed after one of two steps ends with equal adapters;
    first, second, loading: identifying a model with an empty and with a filled cache, and loading
        it in float32. Its files are in the page cache each time.
"""

import argparse
import json
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import torch

import rlzoo
from rlzoo.models import weight_digests
from rlzoo.models.loading import load_model, weight_files
from rlzoo.models.paths import model_directory

ADAPTER = "adapter/adapter_model.safetensors"
RESPONSES_PER_STEP = 4
SETTINGS: dict[str, Any] = {
    "sampler": "uniform",
    "engine": "transformers",
    "logger": "csv",
    "report": False,
    "num_threads": 1,
    "lr": 1e-4,
    "algo.updates": 1,
    "prompts_per_epoch": 1,
    "responses_per_prompt": RESPONSES_PER_STEP,
    "responses_per_step": RESPONSES_PER_STEP,
    "val_every": 0,
    "val_responses": 1,
    "data": "arithmetic",
    "data.num_train": 16,
    "data.val_prompts": 1,
    "datamodule.max_response_tokens": 4,
    "datamodule.temperature": 2.0,
    "ckpt_path": "auto",
}


def arbitrary_reward(completions: list[Any], **_: Any) -> list[float]:
    """Differs between responses, so that every update trains."""
    return [sum(str(completion).encode()) % 97 / 97 for completion in completions]


def measure_checkpoint(model: str, rank: int, folder: Path) -> dict[str, Any]:
    def train(name: str, steps: int) -> bytes:
        rlzoo.train(
            model=model,
            lora={"r": rank},
            reward=arbitrary_reward,
            run_dir=str(folder / name),
            max_responses=steps * RESPONSES_PER_STEP,
            **SETTINGS,
        )
        return (folder / name / ADAPTER).read_bytes()

    uninterrupted = train("whole", 2)
    halfway = train("resumed", 1)
    resumed = train("resumed", 2)
    size = (folder / "resumed/checkpoints/last.ckpt").stat().st_size
    model_files = weight_files(str(folder / "resumed/policy"))
    return {
        "checkpoint_mb": round(size / 1e6, 2),
        "adapter_mb": round(len(resumed) / 1e6, 2),
        "model_mb": round(sum(file.stat().st_size for file in model_files) / 1e6, 2),
        "resumes_equal": uninterrupted == resumed != halfway,
    }


def measure_call(function: Callable[[], object]) -> dict[str, float]:
    with mock.patch.object(
        weight_digests, "stored_tensors", wraps=weight_digests.stored_tensors
    ) as reader:
        start = time.process_time()
        function()
        seconds = time.process_time() - start
    return {"cpu_seconds": round(seconds, 3), "files_hashed": reader.call_count}


def measure_identification(model: str, cache: Path) -> dict[str, Any]:
    for file in weight_files(model_directory(model)):
        with file.open("rb") as stream, open(os.devnull, "wb") as sink:
            shutil.copyfileobj(stream, sink)
    with mock.patch.dict(os.environ, HF_ASSETS_CACHE=str(cache)):
        return {
            "first": measure_call(lambda: weight_digests.weight_digests(model)),
            "second": measure_call(lambda: weight_digests.weight_digests(model)),
            "loading": measure_call(lambda: load_model(model, dtype=torch.float32)),
        }


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench checkpoints", description=__doc__)
    parser.add_argument("--trained", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--identified", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--rank", type=int, default=16)
    args = parser.parse_args(argv)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        figures = measure_checkpoint(args.trained, args.rank, Path(folder))
        figures |= measure_identification(args.identified, Path(folder, "cache"))
    print(json.dumps(figures))
