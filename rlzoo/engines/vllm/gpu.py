"""Starts vLLM on the trainer's GPU, and ends it so that another engine can follow.

vLLM expects one engine in the life of a process, and keeps parts of it in global variables.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from rlzoo.utils.private_names import set_private


@contextmanager
def starting_on_gpu() -> Iterator[None]:
    """Context in which an engine starts on PyTorch's current GPU, whatever ran before it."""
    from vllm.platforms import interface
    from vllm.utils import torch_utils

    set_private(interface, "_assigned_physical_gpu_ids", None, "vLLM")
    torch_utils._current_stream_tls.value = None  # that stream may belong to another GPU
    with own_compile_cache(torch.cuda.current_device()), ignoring_leftovers():
        yield


@contextmanager
def own_compile_cache(gpu: int) -> Iterator[None]:
    """Compiled code holds the index of its GPU, but vLLM caches it by rank (vLLM PR 38962)."""
    from vllm import envs

    root = envs.environment_variables["VLLM_CACHE_ROOT"]()
    os.environ["VLLM_CACHE_ROOT"] = os.path.join(root, f"gpu_{gpu}")
    try:
        yield
    finally:
        os.environ["VLLM_CACHE_ROOT"] = root


@contextmanager
def ignoring_leftovers() -> Iterator[None]:
    """Lets vLLM 0.32 start although the pools of an ended engine are not empty. They keep the
    constants of modules that were imported while it built its model."""
    module = sys.modules.get("vllm.device_allocator.cumem")
    allocator = None if module is None else module.CuMemAllocator.instance
    if allocator is None or allocator.allocator_and_pools:  # the latter engine still runs
        yield
        return
    allocator.get_current_usage = lambda: 0
    try:
        yield
    finally:
        del allocator.get_current_usage


def has_alibi(worker: Any) -> bool:
    """Whether a worker's attention has ALiBi's slopes, which no weight sync brings back."""
    backends = (getattr(module, "impl", None) for module in worker.get_model().modules())
    return any(getattr(backend, "alibi_slopes", None) is not None for backend in backends)


def free_model(worker: Any) -> None:
    """Frees the weights of a worker that is about to end. Dynamo's caches would keep them, and so
    would a weak dictionary of vLLM, whose values refer to their keys after a weight sync."""
    from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO

    model = worker.get_model()
    for layer in model.modules():
        LAYERWISE_INFO.pop(layer, None)
    if worker.device.type == "cuda":
        torch.cuda.synchronize(worker.device)
        for parameter in model.parameters():
            parameter.untyped_storage().resize_(0)


def shut_down_within_group(core: Any, has_groups: bool) -> None:
    """Ends an `EngineCore` without the trainer's process group, which its `shutdown` destroys.

    Args:
        has_groups: whether the groups that it has made still exist.
    """
    from vllm import envs
    from vllm.distributed import parallel_state

    core.model_executor.shutdown()
    core.scheduler.shutdown()
    envs.disable_envs_cache()
    if has_groups:
        parallel_state.destroy_model_parallel()
