"""Compiles backend.cpp at its first use, and loads it into this process."""

import ctypes
import enum
import fcntl
import functools
import hashlib
import os
import subprocess
from pathlib import Path

import torch

SOURCE = Path(__file__).with_suffix(".cpp")
CACHE = Path(os.environ.get("XDG_CACHE_HOME", "~/.cache")).expanduser() / "rlzoo-tests"


class Memory(ctypes.Structure):
    """Bytes of a GPU in this process.

    Attributes:
        capacity: mapping more raises a `torch.OutOfMemoryError`.
        allocated: of all living storages.
        peak: the most that were allocated since the last reset.
        mapped: with the unused segments of pools, and without what vLLM's sleep has unmapped.
    """

    _fields_ = [(name, ctypes.c_int64) for name in ("capacity", "allocated", "peak", "mapped")]


class Rule(enum.IntFlag):
    """How an operation differs from those that take tensors of one GPU and return at once."""

    MIXES_DEVICES = 1
    TAKES_CPU_SCALARS = 2  # tensors without dimensions, as all pointwise operations do
    INDEXES = 4  # it takes indices on the CPU, and waits if one is a mask
    WAITS = 8
    ONLY_LAYOUT = 16  # its kernel reads no values, and takes tensors of any device


@functools.cache
def backend() -> ctypes.CDLL:
    """PyTorch has CUDA devices from the first call on, for as long as this process lives."""
    library = ctypes.PyDLL(str(compile_backend()))
    library.memory_of.restype = ctypes.POINTER(Memory)
    library.exchange_pool.restype = ctypes.c_void_p
    library.exchange_pool.argtypes = [ctypes.c_void_p]
    library.resize_storage.argtypes = [ctypes.c_void_p, ctypes.c_void_p]
    return library


def compile_backend() -> Path:
    """The library, compiled once for each version of PyTorch and of the source."""
    version = hashlib.sha256(SOURCE.read_bytes() + torch.__version__.encode()).hexdigest()[:16]
    library = CACHE / f"simulated_gpu-{version}.so"
    CACHE.mkdir(parents=True, exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            unfinished = library.with_suffix(".unfinished")
            root = Path(torch.__file__).parent
            options = ["-shared", "-fPIC", "-O1", "-DNDEBUG", "-std=c++20", f"-I{root / 'include'}"]
            link = [f"-L{root / 'lib'}", "-lc10", "-ltorch_cpu"]
            subprocess.run(["g++", *options, SOURCE, "-o", unfinished, *link], check=True)
            unfinished.replace(library)
    return library


def device_count() -> int:
    return len([name for name in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",") if name])


def device_index(device: torch.types.Device = None) -> int:
    """Of this thread's current GPU, unless the device names another."""
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return backend().exchange_device(-1) if index is None else index


def memory_of(device: torch.types.Device = None) -> Memory:
    return backend().memory_of(device_index(device)).contents
