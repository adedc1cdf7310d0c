"""Returns the memory of large models to the system once a program has dropped them."""

import gc
import weakref
from typing import Any

from rlzoo.models.malloc import return_freed_memory

# The algorithms whose memory is worth a collection of garbage, which takes tenths of a second
_large_algorithms: weakref.WeakSet[object] = weakref.WeakSet()


def return_memory_when_freed(algo: object) -> None:
    """Trims the heap once a large algorithm is freed. malloc itself only shortens its end."""
    if algo not in _large_algorithms:
        _large_algorithms.add(algo)
        weakref.finalize(algo, trim_after_collection).atexit = False


def trim_after_collection() -> None:
    """A finalizer runs before the collector frees the tensors, so the trim has to wait for it."""
    if trim_once not in gc.callbacks:
        gc.callbacks.append(trim_once)


def trim_once(phase: str, info: dict[str, Any]) -> None:
    if phase == "stop":
        gc.callbacks.remove(trim_once)
        return_freed_memory()


def free_large_algorithms() -> None:
    """Frees at once the large algorithms that the program has dropped.

    An algorithm and its Trainer refer to each other, so they would stay until Python's next full
    collection.
    """
    if _large_algorithms:
        import torch  # imported lazily, so that invalid settings are refused without it

        gc.collect()
        torch.cuda.empty_cache()
