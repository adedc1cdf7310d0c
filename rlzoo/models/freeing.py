"""Gives large models' memory back to the system once the program no longer uses them."""

import gc
import weakref
from typing import Any

from rlzoo.models.malloc import return_freed_memory

# The algorithm objects whose models are on a GPU or have a large hidden size (see `is_wide`). Only
# these are worth a forced garbage collection, which takes tenths of a second.
_large_algorithms: weakref.WeakSet[object] = weakref.WeakSet()


def return_memory_when_freed(algo: object) -> None:
    """Arranges for malloc's free memory to go back to the system once `algo` is collected.

    On its own, malloc only returns memory at the end of the heap to the system.
    """
    if algo not in _large_algorithms:
        _large_algorithms.add(algo)
        weakref.finalize(algo, trim_after_collection).atexit = False


def trim_after_collection() -> None:
    """Schedules the release of malloc's free memory for the end of the garbage collection.

    A finalizer runs before the collector frees the tensors, so trimming at once would be too early.
    """
    if trim_once not in gc.callbacks:
        gc.callbacks.append(trim_once)


def trim_once(phase: str, info: dict[str, Any]) -> None:
    if phase == "stop":
        gc.callbacks.remove(trim_once)
        return_freed_memory()


def free_large_algorithms() -> None:
    """Immediately frees unreferenced algorithm objects that hold large models.

    An algorithm and its Trainer refer to each other, so they would stay until Python's next full
    collection.
    """
    if _large_algorithms:
        # Imported lazily, so that invalid settings are refused without loading PyTorch.
        import torch

        gc.collect()
        torch.cuda.empty_cache()
