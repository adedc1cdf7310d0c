"""Starts vLLM on the trainer's GPU, and shuts it down so that another engine can start later.

vLLM expects only one engine in the life of a process, and keeps parts of it in global variables.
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
    """Lets an engine start on PyTorch's current GPU, regardless of any earlier engine."""
    from vllm.platforms import interface
    from vllm.utils import torch_utils

    set_private(interface, "_assigned_physical_gpu_ids", None, "vLLM")
    # Clears the CUDA stream that vLLM has cached, since it may belong to another GPU.
    torch_utils._current_stream_tls.value = None
    with own_compile_cache(torch.cuda.current_device()), ignoring_leftovers(), undoing_failure():
        yield


@contextmanager
def own_compile_cache(gpu: int) -> Iterator[None]:
    """Gives each GPU its own folder for vLLM's cache of compiled code.

    Compiled code contains the index of its GPU, but vLLM caches it by rank (vLLM PR 38962).
    """
    from vllm import envs

    root = envs.environment_variables["VLLM_CACHE_ROOT"]()
    os.environ["VLLM_CACHE_ROOT"] = os.path.join(root, f"gpu_{gpu}")
    try:
        yield
    finally:
        os.environ["VLLM_CACHE_ROOT"] = root


@contextmanager
def ignoring_leftovers() -> Iterator[None]:
    """Lets vLLM 0.32 start although the memory pools of a stopped engine are not empty.

    These pools still hold the constants of modules that were imported while that engine built its
    model.
    """
    module = sys.modules.get("vllm.device_allocator.cumem")
    allocator = None if module is None else module.CuMemAllocator.instance
    # The workaround below is for an earlier engine that has stopped. It is skipped if there was no
    # earlier engine, or if that engine is still running and so still owns memory pools.
    if allocator is None or allocator.allocator_and_pools:
        yield
        return
    allocator.get_current_usage = lambda: 0
    try:
        yield
    finally:
        del allocator.get_current_usage


@contextmanager
def undoing_failure() -> Iterator[None]:
    """Shuts down vLLM's worker if the engine's start fails or is interrupted.

    vLLM would otherwise keep the worker's memory, and refuse to start the next engine.
    """
    from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO

    # True if no other vLLM engine exists. Only then is it safe to clean up a failed start, since
    # shutting down a worker also releases the memory pools of other engines.
    is_alone = not LAYERWISE_INFO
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
    """Finds the workers of an engine whose constructor raised `error`.

    They can be reached only through the stack frames in the error's traceback.
    """
    owners = [frame.f_locals.get("self") for frame, _ in traceback.walk_tb(error.__traceback__)]
    executors = [getattr(owner, "model_executor", owner) for owner in owners]
    wrappers = [getattr(executor, "driver_worker", None) for executor in executors]
    return {vars(wrapper).get("worker") for wrapper in wrappers if wrapper is not None} - {None}


def has_alibi(worker: Any) -> bool:
    """Returns whether a worker's model uses ALiBi position biases.

    A weight sync does not restore the ALiBi slopes.
    """
    backends = (getattr(module, "impl", None) for module in worker.get_model().modules())
    return any(getattr(backend, "alibi_slopes", None) is not None for backend in backends)


def free_model(worker: Any) -> None:
    """Frees the weights of a worker that is about to shut down."""
    if worker.device.type == "cuda":
        torch.cuda.synchronize(worker.device)
    free_layers([*worker.get_model().modules()])


def free_layers(layers: list[torch.nn.Module]) -> None:
    """Frees the GPU memory of the layers' weights by resizing their storage to 0.

    Dynamo's caches would otherwise keep the weights alive. So would a weak dictionary of vLLM,
    whose values refer to their own keys after a weight sync.
    """
    from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO

    for layer in layers:
        LAYERWISE_INFO.pop(layer, None)
        for parameter in layer.parameters(recurse=False):
            if parameter.is_cuda:
                parameter.untyped_storage().resize_(0)


def shut_down_within_group(core: Any, has_groups: bool) -> None:
    """Shuts down a vLLM `EngineCore`, but leaves the trainer's process group intact.

    The core's own `shutdown` would destroy that group.

    Args:
        has_groups: whether the process groups that vLLM created still exist.
    """
    from vllm import envs
    from vllm.distributed import parallel_state

    core.model_executor.shutdown()
    core.scheduler.shutdown()
    envs.disable_envs_cache()
    if has_groups:
        parallel_state.destroy_model_parallel()
