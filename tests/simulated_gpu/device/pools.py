"""PyTorch's memory pools, with the allocator that vLLM plugs into them (`vllm.cumem_allocator`).

Each tensor of a pool has its own pages. A sleep discards and locks them, so that an access ends the
process. They come back as NaN, and large ones as zeros, which take no host memory.
"""

import ctypes
import mmap
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

from tests.simulated_gpu.device.backend import backend, device_index, memory_of

FILL = int(os.environ.get("SIMULATED_GPU_FILL", 0xFF))  # each byte; NaN in all float types
LARGE = 2**26
MAP_NORESERVE = 0x4000
RELEASED_TWICE = "unmapped a second time"
Allocate = ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_size_t, ctypes.POINTER(ctypes.c_void_p))
libc = ctypes.CDLL(None)
libc.mprotect.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]

callbacks = SimpleNamespace()  # of vLLM's `CuMemAllocator`
segments: dict[int, Segment] = {}  # by address
ctypes.pythonapi.Py_IncRef(ctypes.py_object(segments))  # tensors may outlive this module


class Segment:
    """The pages of one tensor."""

    def __init__(self, pool: MemPool, size: int) -> None:
        self.pool = weakref.ref(pool)
        self.size = size
        self.memory = memory_of()
        self.pages = mmap.mmap(-1, size, mmap.MAP_PRIVATE | MAP_NORESERVE)
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.pages))
        self.is_used = ctypes.c_bool(True)  # the backend clears it when the tensor ends
        self.is_mapped = False

    def map(self) -> None:
        if self.memory.mapped + self.size > self.memory.capacity:
            raise RuntimeError("CUDA Error: out of memory at cumem_allocator.cpp")
        self.set_mapped(True)
        if self.size < LARGE:
            ctypes.memset(self.address, FILL, self.size)

    def unmap(self) -> None:
        self.set_mapped(False)
        self.pages.madvise(mmap.MADV_DONTNEED)

    def set_mapped(self, is_mapped: bool) -> None:
        if self.is_mapped == is_mapped:
            raise RuntimeError("CUDA Error: invalid argument at cumem_allocator.cpp")
        self.is_mapped = is_mapped
        libc.mprotect(self.address, self.size, mmap.PROT_READ | mmap.PROT_WRITE if is_mapped else 0)
        self.memory.mapped += self.size if is_mapped else -self.size

    def snapshot(self) -> dict[str, Any]:
        state = "active_allocated" if self.is_used else "inactive"
        return {
            "address": self.address,
            "allocated_size": self.size if self.is_used else 0,
            "blocks": [{"address": self.address, "state": state}],
        }


# --- torch.cuda -----------------------------------------------------------------------------------


class PluggableAllocator:
    def __init__(self, *_: Any) -> None:
        self._allocator = None


class MemPool:
    def __init__(self, *_: Any) -> None:
        weakref.finalize(self, empty_cache).atexit = False

    def allocate(self, size: int, is_used_pointer: Any) -> int:
        segment = Segment(self, size)
        segment.map()
        segments[segment.address] = segment
        is_used_pointer[0] = ctypes.addressof(segment.is_used)
        callbacks.on_allocation((device_index(), size, segment.address, 0))
        return segment.address

    def snapshot(self) -> list[dict[str, Any]]:
        return [segment.snapshot() for segment in segments.values() if segment.pool() is self]


@contextmanager
def use_mem_pool(pool: MemPool) -> Iterator[None]:
    allocate = Allocate(pool.allocate)
    previous = backend().exchange_pool(allocate)
    try:
        yield
    finally:
        backend().exchange_pool(previous)


def empty_cache() -> None:
    """Releases the unused segments of pools that have ended."""
    for segment in list(segments.values()):
        if segment.pool() is not None or segment.is_used:
            continue
        try:
            callbacks.on_release(segment.address)
        except KeyError:  # vLLM no longer knows a segment that is released
            continue
        if segment.is_mapped:
            segment.unmap()
        else:  # this runs in finalizers, which cannot raise errors
            print(f"simulated GPU: {segment.size} bytes are {RELEASED_TWICE}", file=sys.stderr)


# --- vllm.cumem_allocator -------------------------------------------------------------------------


def init_module(on_allocation: Callable[..., None], on_release: Callable[..., Any]) -> None:
    callbacks.on_allocation = on_allocation
    callbacks.on_release = on_release


def python_create_and_map(_device: int, _size: int, address: int, _handle: int) -> None:
    segments[address].map()


def python_unmap_and_release(_device: int, _size: int, address: int, _handle: int) -> None:
    segments[address].unmap()
