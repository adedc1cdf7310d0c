"""Lets glibc's malloc keep freed memory during a run on a CPU, and returns it afterwards.

With another C library, these functions do nothing.
"""

import ctypes
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache

# The numbers of the options in malloc.h, by their names in `GLIBC_TUNABLES`
OPTIONS = {"trim_threshold": -1, "top_pad": -2, "mmap_threshold": -3, "mmap_max": -4}
NEVER = -1
KEEPING = {"mmap_max": 0, "trim_threshold": NEVER, "top_pad": 2**26}
DEFAULTS = {"mmap_max": 65536, "trim_threshold": 2**17, "top_pad": 2**17}
# glibc raises both thresholds as a program frees large blocks, up to these values. Setting any
# option ends that for good, and with the initial 128 KiB most tensors would be mapped anew.
RAISED_THRESHOLDS = {"mmap_threshold": 2**25, "trim_threshold": 2**26}

_is_keeping = False


@cache
def load_glibc() -> ctypes.CDLL | None:
    try:
        libc = ctypes.CDLL("libc.so.6")
    except OSError:
        return None
    return libc if hasattr(libc, "malloc_trim") else None


def users_options() -> set[str]:
    """The options that environment variables set, such as `MALLOC_TRIM_THRESHOLD_`."""
    tunables = os.environ.get("GLIBC_TUNABLES", "")
    return {
        name
        for name in OPTIONS
        if f"MALLOC_{name.upper()}_" in os.environ or f"glibc.malloc.{name}=" in tunables
    }


def set_options(values: Mapping[str, int]) -> None:
    """Sets those of these options that the user has not set."""
    if libc := load_glibc():
        for name in values.keys() - users_options():
            libc.mallopt(OPTIONS[name], values[name])


def keep_freed_memory() -> None:
    """Tells malloc to keep large freed blocks: a step frees and asks for the same sizes, and
    mapping them anew each time cost a fifth of a CPU training step. A process keeps its peak by
    that, so it is not for hosts of GPUs, where a step's memory is elsewhere.

    A call outside of a run lasts for the rest of the program.
    """
    global _is_keeping
    _is_keeping = True
    set_options(KEEPING)


@contextmanager
def restored_malloc() -> Iterator[None]:
    """Undoes, at the end, a `keep_freed_memory` of the block, and returns the freed memory."""
    global _is_keeping
    was_keeping = _is_keeping
    try:
        yield
    finally:
        if _is_keeping and not was_keeping:
            _is_keeping = False
            # With an option of the user, glibc has never raised its thresholds.
            set_options(DEFAULTS if users_options() else DEFAULTS | RAISED_THRESHOLDS)
            return_freed_memory()


def return_freed_memory() -> None:
    """Gives the free pages of the heap to the system, unless `keep_freed_memory` is in effect."""
    if not _is_keeping and (libc := load_glibc()):
        libc.malloc_trim(0)
