"""Counts the bytes of the tensors on a process's simulated GPU.

Each storage counts for as long as it lives. What a kernel takes within one operation is not seen,
nor what CUDA's allocator rounds up or caches.
"""

from __future__ import annotations

import weakref

import torch
from torch import Tensor

H100_BYTES = 85_029_158_912


class DeviceMemory:
    """Bytes of a device.

    Attributes:
        total: that it has; an allocation beyond them raises a `torch.OutOfMemoryError`.
        allocated: now.
        peak: since the last `reset_peak`.
    """

    def __init__(self) -> None:
        self.total = H100_BYTES
        self.allocated = 0
        self.peak = 0
        self.storages: dict[int, weakref.ref] = {}  # each calls `remove` at its end

    def add(self, values: Tensor) -> None:
        """Counts the storage of a tensor, unless it is counted already."""
        storage = values.untyped_storage()
        key = storage._cdata
        if key in self.storages:
            return
        size = storage.nbytes()
        if self.allocated + size > self.total:
            raise torch.OutOfMemoryError(
                f"CUDA out of memory. Tried to allocate {size:,} bytes, and {self.allocated:,} of"
                f" {self.total:,} are in use."
            )
        self.storages[key] = weakref.ref(storage, lambda _: self.remove(key, size))
        self.allocated += size
        self.peak = max(self.peak, self.allocated)

    def remove(self, storage: int, size: int) -> None:
        del self.storages[storage]
        self.allocated -= size

    def reset_peak(self) -> None:
        self.peak = self.allocated


memory = DeviceMemory()
