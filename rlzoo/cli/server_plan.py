"""Estimates, for `plan=`, the memory and speed of the vLLM servers that a run starts."""

from collections.abc import Iterator
from typing import NamedTuple

from omegaconf import DictConfig

from rlzoo.memory.forecast import gb
from rlzoo.memory.formulas import Shape, paged_response
from rlzoo.memory.inputs import ENGINE_WORK, MemoryInputs
from rlzoo.memory.speed import GenerationWork, decoding_seconds
from rlzoo.models.gpu_specs import Gpu
from rlzoo.utils.server_split import (
    SERVER_SHARE,
    ServerSplit,
    configured_split,
    visible_gpus,
)


class ServerPlan(NamedTuple):
    """The estimated memory of a run's vLLM servers. Bytes are per server, over all its GPUs."""

    split: ServerSplit
    shape: Shape
    weights: float
    cache: float
    fits: bool  # whether the KV cache can hold the longest prompt and response
    max_num_seqs: int

    def generation_seconds(self, work: GenerationWork, gpu: Gpu) -> float:
        size = self.split.tensor_parallel
        rows = self.max_num_seqs
        return decoding_seconds(work, self.shape, gpu, devices=size, cache=self.cache, rows=rows)


def plan_servers(cfg: DictConfig, inputs: MemoryInputs, gpu: Gpu | None) -> ServerPlan | None:
    """Estimates the memory of the vLLM servers that a run starts.

    Returns None if the run starts no servers, or runs on a CPU.
    """
    split = configured_split(cfg.engine)
    if split is None or gpu is None:
        return None
    options = cfg.engine.get("options") or {}
    size = 4 if cfg.engine.get("dtype") == "float32" else 2
    weights = size * inputs.shape.parameters
    share = options.get("gpu_memory_utilization") or SERVER_SHARE
    cache = split.tensor_parallel * (share * gpu.memory - ENGINE_WORK) - weights
    fits = cache >= paged_response(inputs.shape, inputs.longest_generated, size)
    max_num_seqs = options.get("max_num_seqs") or cfg.engine.concurrency
    return ServerPlan(split, inputs.shape, weights, cache, fits, max_num_seqs)


def server_notes(cfg: DictConfig, plan: ServerPlan | None) -> Iterator[str]:
    """Yields notes on the trainer/server GPU split, and on whether a server fits in memory."""
    split = configured_split(cfg.engine)
    if split is None:
        return
    setting = f"engine.servers={split.num_servers}"
    if plan is None:
        yield (
            f"The memory of {setting} is not included. Each server holds the model weights and a "
            "KV cache."
        )
        return
    total = cfg.trainer.devices + split.num_gpus
    yield (
        f"The run needs {total} GPUs: {cfg.trainer.devices} for training and {split.num_gpus} for "
        f"{setting}."
    )
    if cfg.plan is True and 0 < (count := len(visible_gpus())) < total:
        yield f"This process sees only {count}. Lower trainer.devices or engine.servers."
    if not plan.fits:
        yield (
            f"A server does not fit: its {gb(plan.weights)} GB of weights leave no room for one "
            f"response's KV cache. Increase engine.tensor_parallel={split.tensor_parallel}."
        )
        return
    yield f"Each server holds {gb(plan.weights)} GB of weights and {gb(plan.cache)} GB of KV cache."
