"""Keeps rlzoo's models from kernels that are built anew for each shape. A user's choice stays.

Microbatches keep changing their shape, and so do the keys at every token of decoding.

- flash-linear-attention prefers TileLang for a backward kernel on the H100, and compiles it for
  each number of rows. It reads `FLA_TILELANG` at every call.
"""

import functools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import PackageNotFoundError, version

from packaging.version import Version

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


@contextmanager
def kernel_defaults() -> Iterator[None]:
    """Turns off flash-linear-attention's TileLang kernels within the block."""
    if TILELANG in os.environ or not fla_accepts_triton():
        yield
        return
    os.environ[TILELANG] = "0"
    try:
        yield
    finally:
        os.environ.pop(TILELANG, None)
