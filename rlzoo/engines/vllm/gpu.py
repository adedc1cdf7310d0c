"""Starts vLLM on the trainer's GPU, and ends it so that another engine can follow.

vLLM expects one engine in the life of a process, and keeps parts of it in global variables.
"""

import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from rlzoo.utils.cleanup import warn_on_error
from rlzoo.utils.private_names import set_private


@contextmanager
def starting_on_gpu() -> Iterator[None]:
    """Context in which an engine starts on PyTorch's current GPU, whatever ran before it."""
    from vllm.platforms import interface
    from vllm.utils import torch_utils

    set_private(interface, "_assigned_physical_gpu_ids", None, "vLLM")
    torch_utils._current_stream_tls.value = None  # that stream may belong to another GPU
    with own_compile_cache(torch.cuda.current_device()), ignoring_leftovers(), undoing_failure():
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


@contextmanager
def undoing_failure() -> Iterator[None]:
    """Ends the worker of a start that fails or is interrupted. vLLM would keep its memory, and
    refuse the next engine."""
    from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO

    is_alone = not LAYERWISE_INFO  # a worker's end also releases the pools of other engines
    try:
        yield
    except BaseException as error:
        if is_alone:
            with warn_on_error("Cleaning up after vLLM's failed start"):
                free_layers([*LAYERWISE_INFO])
                for worker in workers_in(error):
                    worker.shutdown()
        raise


def workers_in(error: BaseException) -> set[Any]:
    """The workers of an engine whose constructor has raised; only its stack frames have them."""
    owners = [frame.f_locals.get("self") for frame, _ in traceback.walk_tb(error.__traceback__)]
    executors = [getattr(owner, "model_executor", owner) for owner in owners]
    wrappers = [getattr(executor, "driver_worker", None) for executor in executors]
    return {vars(wrapper).get("worker") for wrapper in wrappers if wrapper is not None} - {None}


def has_alibi(worker: Any) -> bool:
    """Whether a worker's attention has ALiBi's slopes, which no weight sync brings back."""
    backends = (getattr(module, "impl", None) for module in worker.get_model().modules())
    return any(getattr(backend, "alibi_slopes", None) is not None for backend in backends)


def free_model(worker: Any) -> None:
    """Frees the weights of a worker that is about to end."""
    if worker.device.type == "cuda":
        torch.cuda.synchronize(worker.device)
    free_layers([*worker.get_model().modules()])


def free_layers(layers: list[torch.nn.Module]) -> None:
    """Dynamo's caches would keep their weights, and so would a weak dictionary of vLLM, whose
    values refer to their keys after a weight sync."""
    from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO

    for layer in layers:
        LAYERWISE_INFO.pop(layer, None)
        for parameter in layer.parameters(recurse=False):
            if parameter.is_cuda:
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
