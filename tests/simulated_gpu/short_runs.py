"""Short runs on a simulated GPU."""

import json
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from safetensors.torch import load_file
from transformers import modeling_utils

from rlzoo.memory import formulas
from rlzoo.models.probe import LONG_ROW
from rlzoo.models.vocabulary import TILE_ELEMENTS
from rlzoo_bench.helpers._equal import equal_but_time
from tests.helpers import warm

STEP = (  # of 8 responses, which 4 tokens end
    "trainer=gpu",
    "engine=transformers",
    "datamodule.prompts_per_epoch=4",
    "datamodule.responses_per_prompt=2",
    "datamodule.responses_per_step=8",
    "datamodule.max_response_tokens=4",
    "datamodule.val_responses=1",
    "limits.max_responses=8",
    "algo.updates=1",
)
ALONE = ("logprob_check", "validation", "export")  # callbacks that one run tries for all
QUICK = (*(f"callbacks.{name}=null" for name in ALONE), "callbacks.weight_sync.check=never")
SMALL_VLLM = (  # whose profiling pass and CUDA graphs take seconds
    "engine=vllm",
    "engine.max_num_seqs=8",
    "engine.kv_cache_gb=0.02",
    "+engine.options.max_num_batched_tokens=256",
)


def train(run_dir: Path, *overrides: str) -> str:
    return warm.passed(run_dir, *STEP, *overrides)


def short_rows() -> AbstractContextManager[object]:
    """Context in which the fast paths are checked on rows no longer than those of a CPU. Runs of
    test_runs.py and test_fast_paths.py have the long ones."""
    return mock.patch.dict(LONG_ROW, cuda=min(LONG_ROW.values()))


def scale_to_tiny_policy() -> None:
    """Lets this process train on a GPU of some megabytes."""
    LONG_ROW["cuda"] = LONG_ROW["cpu"]
    TILE_ELEMENTS["cuda"] = TILE_ELEMENTS["cpu"]
    # With DeepSpeed's bucket of 1 GB, ZeRO would never be forecast to need less than DDP.
    formulas.BUCKET = 100_000
    modeling_utils.caching_allocator_warmup = lambda *_: None  # which keeps 1.2 GiB free


def by_parity(completion_ids: list[list[int]], **_: Any) -> list[float]:
    """A reward that differs within groups, so that weights change."""
    return [float(sum(ids) % 2) for ids in completion_ids]


LEARNS = (
    f"reward={__name__}.by_parity",
    "datamodule.temperature=4",
    "limits.max_responses=16",
    "logger=csv",
)


def learn(run_dir: Path, *overrides: str) -> str:
    small = [text for text in warm.SMALL if not text.startswith("reward.")]
    with mock.patch.object(warm, "SMALL", small), short_rows():
        return train(run_dir, *LEARNS, *overrides)


def assert_same_run(first: Path, second: Path) -> None:
    assert not equal_but_time(first / "metrics.csv", second / "metrics.csv")
    assert json.loads((first / "summary.json").read_text())["updates"] > 0
    files = [x / "checkpoints/last.ckpt" for x in (first, second)]
    saved = [torch.load(file, "cpu", weights_only=True) for file in files]
    weights = [(x["state_dict"], x["optimizer_states"][0]["state"]) for x in saved]
    torch.testing.assert_close(*weights, rtol=0, atol=0)
    if (first / "policy").exists():
        policies = [load_file(x / "policy/model.safetensors") for x in (first, second)]
        torch.testing.assert_close(*policies, rtol=0, atol=0)
