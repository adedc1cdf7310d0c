"""`torch.cuda` and `torch.accelerator` of a machine with H100s. All work is done at once."""

import faulthandler
import functools
import itertools
import os
import threading
from collections.abc import Callable
from types import ModuleType
from typing import Any
from unittest import mock

import torch
from torch.profiler import ProfilerActivity
from torch.types import Device

from tests.simulated_gpu.device import graphs, kernels, nccl, pools
from tests.simulated_gpu.device.backend import backend, device_count, device_index, memory_of
from tests.simulated_gpu.memory import H100, set_total_memory
from tests.simulated_gpu.patches import constant

CUDA_DEVICE_TYPE = 1  # of c10::DeviceType
RESULTS = {  # of functions, whatever their arguments
    "_is_compiled": True,
    "is_available": True,
    "is_initialized": True,
    "is_bf16_supported": True,
    "graph_pool_handle": (0, 1),
    "get_device_name": H100.name,
    "get_device_capability": (H100.major, H100.minor),
    "get_device_properties": H100,
    "get_allocator_backend": "native",
    "get_rng_state": torch.zeros(16, dtype=torch.uint8),
    "get_rng_state_all": [],
}
WITHOUT_EFFECT = (
    *("_lazy_init", "init", "synchronize", "ipc_collect", "empty_host_cache"),
    *("manual_seed", "manual_seed_all", "seed_all", "set_rng_state", "set_rng_state_all"),
)


def add_gpus(_torch: ModuleType) -> None:
    faulthandler.enable(os.dup(2))  # it shows who has touched the memory of a sleeping engine
    hide_real_gpus()
    renew_thread_pool()
    os.register_at_fork(after_in_child=renew_thread_pool)
    # Autograd's threads would free tensors after `backward` has returned, and counts of bytes vary.
    torch.autograd.set_multithreading_enabled(False)
    backend().set_device_count(device_count())
    set_total_memory(int(float(os.environ.get("SIMULATED_GPU_BYTES", H100.total_memory))))
    replace_functions()
    adapt_storages()
    kernels.register_aten()
    nccl.replace_process_groups()


def hide_real_gpus() -> None:
    """CUDA reads the variable once, at its first call, and cannot start again after a fork."""
    if torch.backends.cuda.is_built():
        with mock.patch.dict(os.environ, CUDA_VISIBLE_DEVICES=""):
            torch._C._cuda_getDeviceCount()


def renew_thread_pool() -> None:
    """A forked process replaces PyTorch's thread pool at the first use. Autograd starts a thread
    for each GPU, and when several do so at once, PyTorch aborts ("Invalid thread pool!")."""
    torch.set_num_threads(torch.get_num_threads())


def replace_functions() -> None:
    results = RESULTS | dict.fromkeys(WITHOUT_EFFECT)
    functions = {name: constant(result) for name, result in results.items()} | {
        "device_count": device_count,
        "_device_count_nvml": device_count,
        "current_device": device_index,
        "set_device": set_device,
        "_exchange_device": backend().exchange_device,
        "_maybe_exchange_device": backend().exchange_device,
        "mem_get_info": memory_info,
        "get_memory_info": memory_info,
        "memory_stats": memory_stats,
        "memory_snapshot": memory_snapshot,
        "reset_peak_memory_stats": reset_peak,
        "Stream": Stream,
        "Event": Event,
        "current_stream": current_stream,
        "default_stream": lambda device=None: default_stream(device_index(device)),
        "set_stream": set_stream,
        "CUDAGraph": graphs.Graph,
        "graph": graphs.capture,
        "is_current_stream_capturing": lambda: bool(graphs.capturing),
        "empty_cache": pools.empty_cache,
        "MemPool": pools.MemPool,
        "use_mem_pool": pools.use_mem_pool,
        "CUDAPluggableAllocator": pools.PluggableAllocator,
    }
    for module in (torch.cuda, torch.cuda.memory, torch.accelerator, torch.accelerator.memory):
        for name in functions.keys() & vars(module).keys():
            setattr(module, name, distinct(functions[name]))
    torch.Tensor.record_stream = constant()
    torch.cuda.nvtx.range_push = constant()
    torch.cuda.nvtx.range_pop = constant()
    torch._C._host_emptyCache = constant()
    torch._C._cuda_getCurrentRawStream = constant(0)
    torch._C._cuda_clearCublasWorkspaces = constant()
    activities = {ProfilerActivity.CPU, ProfilerActivity.CUDA}  # the profiler sees no kernel
    torch.autograd.profiler._supported_activities = constant(activities)
    torch.version.cuda = "13.0"


def distinct(function: Callable[..., Any]) -> Callable[..., Any]:
    """Dynamo tells PyTorch's functions apart by their identity."""
    if isinstance(function, type):
        return function
    return lambda *args, **kwargs: function(*args, **kwargs)


def set_device(device: Device) -> None:
    if device_index(device) >= device_count():
        raise RuntimeError("CUDA error: invalid device ordinal")
    backend().exchange_device(device_index(device))


# --- streams --------------------------------------------------------------------------------------

current_streams = threading.local()  # its dictionary has them by the index of their GPU


class Event(torch.Event):
    __init__ = record = wait = synchronize = constant()
    query = constant(True)
    elapsed_time = constant(1.0)

    def __new__(cls, *_: Any, **__: Any) -> Event:
        return super().__new__(cls)


class Stream(torch.Stream):
    cuda_stream = native_handle = 0
    wait_stream = wait_event = synchronize = constant()
    query = constant(True)
    numbers = itertools.count()

    def __new__(cls, device: Device = None, **_: Any) -> Stream:
        return super().__new__(cls, next(cls.numbers), device_index(device), CUDA_DEVICE_TYPE)

    def record_event(self, event: Event | None = None) -> Event:
        return event or Event()

    def __enter__(self) -> None:
        self.previous = current_stream()
        set_stream(self)

    def __exit__(self, *_: Any) -> None:
        set_stream(self.previous)


@functools.cache
def default_stream(index: int) -> Stream:
    return Stream(index)


def current_stream(device: Device = None) -> Stream:
    index = device_index(device)
    return vars(current_streams).get(index, default_stream(index))


def set_stream(stream: Stream) -> None:
    set_device(stream.device)  # as PyTorch does
    vars(current_streams)[stream.device.index] = stream


# --- memory ---------------------------------------------------------------------------------------


def memory_stats(device: Device = None) -> dict[str, int]:
    memory = memory_of(device)
    return {
        "allocated_bytes.all.current": memory.allocated,
        "allocated_bytes.all.peak": memory.peak,
        "reserved_bytes.all.current": memory.allocated,
        "reserved_bytes.all.peak": memory.peak,
    }


def memory_snapshot() -> list[dict[str, Any]]:
    """One segment without gaps."""
    size = memory_of().allocated
    return [{"segment_pool_id": (0, 0), "total_size": size, "allocated_size": size}]


def memory_info(device: Device = None) -> tuple[int, int]:
    memory = memory_of(device)
    return memory.capacity - memory.mapped, memory.capacity


def reset_peak(device: Device = None) -> None:
    memory = memory_of(device)
    memory.peak = memory.allocated


def adapt_storages() -> None:
    """PyTorch calls CUDA itself to resize a storage, as FSDP does, or to copy or load one."""
    resize_on_cpu = torch.UntypedStorage.resize_

    def resize(storage: torch.UntypedStorage, size: int) -> torch.UntypedStorage:
        if not storage.is_cuda:
            return resize_on_cpu(storage, size)
        resized = as_tensor(storage).new_empty(size).untyped_storage()
        backend().resize_storage(storage._cdata, resized._cdata)
        return storage

    def move(storage: torch.UntypedStorage, *, device: Device, **_: Any) -> torch.UntypedStorage:
        return as_tensor(storage).to(device).untyped_storage()

    torch.UntypedStorage.resize_ = resize
    torch.UntypedStorage.to = move
    torch.UntypedStorage.clone = lambda storage: as_tensor(storage).clone().untyped_storage()


def as_tensor(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
