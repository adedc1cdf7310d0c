"""Keeps rlzoo's models from kernels that are built anew for each shape. A user's choice stays.

Microbatches keep changing their shape, and so do the keys at every token of decoding.

- From the H100 on, PyTorch prefers cuDNN's attention, which builds a plan for each new shape. That
  takes longer than a whole decoding step.
- flash-linear-attention prefers TileLang for a backward kernel on the H100, and compiles it for
  each number of rows. It reads `FLA_TILELANG` at every call.
"""

import functools
import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.metadata import PackageNotFoundError, version

from packaging.version import Version
from torch.backends import cuda

# The names of PyTorch's variables for cuDNN's attention begin like this.
CUDNN_VARIABLES = "TORCH_CUDNN_SDPA_"
TILELANG = "FLA_TILELANG"
# Before either of these versions, flash-linear-attention refuses its Triton kernel on the H100.
TRITON_KERNEL_SINCE = {"fla-core": "0.5.2", "triton": "3.7.1"}


@functools.cache
def fla_accepts_triton() -> bool:
    """Returns whether flash-linear-attention is installed and can train without TileLang."""
    try:
        return all(Version(version(name)) >= Version(x) for name, x in TRITON_KERNEL_SINCE.items())
    except PackageNotFoundError:
        return False


def user_chooses_attention() -> bool:
    """Returns whether a variable or an `sdpa_kernel` context chooses PyTorch's attention kernels.

    A context is recognized by a kernel that it has turned off, since all are on by default.
    """
    others = (cuda.flash_sdp_enabled(), cuda.mem_efficient_sdp_enabled(), cuda.math_sdp_enabled())
    return not all(others) or any(name.startswith(CUDNN_VARIABLES) for name in os.environ)


@contextmanager
def restored_cudnn_attention() -> Iterator[None]:
    """Restores PyTorch's switch for cuDNN's attention when the block ends."""
    was_enabled = cuda.cudnn_sdp_enabled()
    try:
        yield
    finally:
        cuda.enable_cudnn_sdp(was_enabled)


class KernelDefaults:
    """Applies the defaults from the start of the first block to the end of the last one.

    Both switches belong to the whole process, and the blocks of several threads may overlap. An
    inner block changes nothing, so a user's `sdpa_kernel` context within a run stays in force.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._num_blocks = 0
        self._undo = ExitStack()

    def begin_block(self) -> None:
        with self._lock:
            if self._num_blocks == 0:
                self._apply()
            self._num_blocks += 1

    def end_block(self) -> None:
        with self._lock:
            self._num_blocks -= 1
            if self._num_blocks == 0:
                self._undo.close()

    def _apply(self) -> None:
        if not user_chooses_attention():
            self._undo.enter_context(restored_cudnn_attention())
            cuda.enable_cudnn_sdp(False)
        if TILELANG not in os.environ and fla_accepts_triton():
            self._undo.callback(os.environ.pop, TILELANG, None)
            os.environ[TILELANG] = "0"


_defaults = KernelDefaults()


@contextmanager
def kernel_defaults() -> Iterator[None]:
    """Turns off cuDNN's attention and TileLang within a block, or a function that it decorates.

    It surrounds every run of a Trainer, and each pass without gradients that also runs outside of
    one. A forward pass and its backward pass must share a block, since gradient checkpointing has
    to recompute with the same kernel.
    """
    _defaults.begin_block()
    try:
        yield
    finally:
        _defaults.end_block()
