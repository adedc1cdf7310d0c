"""Turns the simulation on: `torch.cuda` describes an H100, and devices are simulated."""

from __future__ import annotations

import contextlib
import os
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist

from rlzoo.models.cpu import keep_freed_memory
from tests.simulated_gpu import tensors
from tests.simulated_gpu.device_guard import load_device_guard
from tests.simulated_gpu.memory import H100_BYTES, memory

OPERATIONS = torch.library.Library("aten", "IMPL")
H100 = SimpleNamespace(
    name="NVIDIA H100 80GB HBM3",
    total_memory=H100_BYTES,
    major=9,
    minor=0,
    multi_processor_count=132,
)
RESULTS = {  # of functions of torch.cuda, whatever their arguments
    "_is_compiled": True,
    "is_available": True,
    "is_initialized": True,
    "is_bf16_supported": True,
    "is_current_stream_capturing": False,
    "get_device_name": H100.name,
    "get_device_capability": (H100.major, H100.minor),
    "get_device_properties": H100,
    "memory_stats": {},
    "get_rng_state": torch.zeros(16, dtype=torch.uint8),
    "get_rng_state_all": [],
}
WITHOUT_EFFECT = (
    *("_lazy_init", "init", "synchronize", "empty_cache", "ipc_collect"),
    *("manual_seed", "manual_seed_all", "seed_all", "set_rng_state", "set_rng_state_all"),
)


def enable(num_gpus: int = 1) -> None:
    """Gives this process GPUs, for as long as it lives. They work in the thread that calls this."""
    # A forked process replaces PyTorch's thread pool at the first use. Autograd starts a thread for
    # each GPU, and when several of them do so at once, PyTorch aborts ("Invalid thread pool!").
    torch.set_num_threads(torch.get_num_threads())
    keep_freed_memory()  # as CUDA's allocator does
    os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"  # transformers would load weights in threads
    for name, result in (RESULTS | dict.fromkeys(WITHOUT_EFFECT)).items():
        setattr(torch.cuda, name, lambda *_, _result=result, **__: _result)
    report_memory()
    exchange_device = load_device_guard().exchange_device

    def set_device(device: Any) -> None:
        index = device if isinstance(device, int) else torch.device(device).index
        exchange_device(-1 if index is None else index)

    torch.cuda.device_count = lambda: num_gpus
    torch.cuda.current_device = lambda: exchange_device(-1)
    torch.cuda.set_device = set_device
    torch.cuda._exchange_device = torch.cuda._maybe_exchange_device = exchange_device
    torch.cuda.Stream = NoStream
    torch.cuda.stream = contextlib.nullcontext
    torch.version.cuda = "13.0"
    torch._C._set_only_lift_cpu_tensors(True)
    torch._C._ensureCUDADeviceGuardSet()
    torch.autograd.set_multithreading_enabled(False).__enter__()
    # A module's .to() keeps its parameters. One that a graph still refers to cannot be swapped, as
    # where Lightning moves the module to the CPU at the end.
    torch.__future__.set_swap_module_params_on_conversion(True)
    torch.nn.Module.cpu = lambda module: module
    simulate_nccl()
    for name in ("silu_backward", "_fused_rms_norm", "_fused_rms_norm_backward"):
        # Else PyTorch takes them apart, since this build has no kernels for CUDA.
        OPERATIONS.impl(name, tensors.dispatch, "CUDA")
    tensors.SimulatedCuda().__enter__()


def report_memory() -> None:
    """Makes the functions of `torch.cuda` return the counts of `memory`."""
    torch.cuda.memory_allocated = torch.cuda.memory_reserved = lambda *_: memory.allocated
    torch.cuda.max_memory_allocated = lambda *_: memory.peak
    torch.cuda.reset_peak_memory_stats = lambda *_: memory.reset_peak()
    torch.cuda.mem_get_info = lambda *_: (memory.total - memory.allocated, memory.total)


def set_total_memory(total: int) -> None:
    """Gives the GPU so many bytes."""
    H100.total_memory = memory.total = total


def set_capacity(capacity: float) -> None:
    """Lets tensors take only so many bytes, as if other processes held the rest. The GPU still
    reports its total, which the forecast reads, and raises `torch.OutOfMemoryError` beyond them."""
    memory.total = int(capacity)


class NoStream:
    """A class, since libraries name it in annotations."""

    def __new__(cls, *_: Any, **__: Any) -> None:  # type: ignore[misc]
        return None


def simulate_nccl() -> None:
    """A default process group of the backend "nccl" is one of gloo that takes CUDA tensors only."""
    init_process_group, get_backend = dist.init_process_group, dist.get_backend
    device_of_objects = dist.distributed_c10d._get_object_coll_device

    def init(backend: str | None = None, *args: Any, **kwargs: Any) -> None:
        kwargs.pop("device_id", None)  # further groups would be split off, which needs NCCL
        init_process_group("gloo" if backend == "nccl" else backend, *args, **kwargs)
        if backend == "nccl":
            tensors.cuda_only_groups.add(dist.group.WORLD.group_name)

    def backend_name(group: Any = None) -> str:
        group = group or dist.group.WORLD
        simulated = group is not None and group.group_name in tensors.cuda_only_groups
        return "nccl" if simulated else get_backend(group)

    dist.distributed_c10d._get_object_coll_device = lambda group=None: (
        "cuda" if backend_name(group) == "nccl" else device_of_objects(group)
    )
    dist.Logger.set_runtime_stats_and_log = lambda _: None  # DDP would time itself by CUDA's events
    torch.cuda.nccl.version = lambda: (2, 28, 9)
    for module in (dist, dist.distributed_c10d):
        module.init_process_group, module.get_backend = init, backend_name
