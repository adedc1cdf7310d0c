"""Makes new threads use their rank's GPU. Otherwise, "cuda" would mean GPU 0 in a new thread."""

import sys
from collections.abc import Callable


def current_gpu() -> int | None:
    """Returns this thread's GPU index, or None. It neither imports torch nor initializes CUDA."""
    cuda = sys.modules.get("torch.cuda")
    return int(cuda.current_device()) if cuda and cuda.is_initialized() else None


def select_gpu(index: int | None) -> None:
    """Makes GPU `index` this thread's current device.

    The index is what `current_gpu` returned in another thread.
    """
    if index is not None and index != current_gpu():
        sys.modules["torch.cuda"].set_device(index)


def on_same_gpu(target: Callable[[], None]) -> Callable[[], None]:
    """Wraps a new thread's target function so that it uses the calling thread's GPU."""
    index = current_gpu()

    def run() -> None:
        select_gpu(index)
        target()

    return run
