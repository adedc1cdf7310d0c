"""Makes glibc's malloc keep freed memory during a CPU run, and releases that memory afterwards.

With another C library, these functions do nothing.
"""

import ctypes
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache

# The `mallopt` option numbers from malloc.h, keyed by their names in `GLIBC_TUNABLES`.
OPTIONS = {"trim_threshold": -1, "top_pad": -2, "mmap_threshold": -3, "mmap_max": -4}
NEVER = -1
KEEPING = {"mmap_max": 0, "trim_threshold": NEVER, "top_pad": 2**26}
DEFAULTS = {"mmap_max": 65536, "trim_threshold": 2**17, "top_pad": 2**17}
# glibc raises these two thresholds automatically as a program frees large blocks, up to these
# values. Setting any malloc option turns that adjustment off for good, so rlzoo sets the values
# explicitly. At the initial 128 KiB, most tensors would need a fresh mmap.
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
    """Returns the malloc options set by environment variables such as `MALLOC_TRIM_THRESHOLD_`."""
    tunables = os.environ.get("GLIBC_TUNABLES", "")
    return {
        name
        for name in OPTIONS
        if f"MALLOC_{name.upper()}_" in os.environ or f"glibc.malloc.{name}=" in tunables
    }


def set_options(values: Mapping[str, int]) -> None:
    """Applies the given malloc options, except those set by the user's environment."""
    if libc := load_glibc():
        for name in values.keys() - users_options():
            libc.mallopt(OPTIONS[name], values[name])


def keep_freed_memory() -> None:
    """Tells malloc to keep large freed blocks for reuse.

    A step frees and allocates the same sizes again and again, and mapping them anew each time cost
    a fifth of a CPU training step. The process then holds on to its peak memory, so this is not
    used for GPU runs, whose steps allocate on the GPU.

    If it is called outside of a run, the effect lasts for the rest of the program.
    """
    global _is_keeping
    _is_keeping = True
    set_options(KEEPING)


@contextmanager
def restored_malloc() -> Iterator[None]:
    """Restores malloc's options when the context exits, and releases the freed memory.

    It acts only if `keep_freed_memory` first took effect inside the context.
    """
    global _is_keeping
    was_keeping = _is_keeping
    try:
        yield
    finally:
        if _is_keeping and not was_keeping:
            _is_keeping = False
            # If the user has set no malloc option, glibc would have raised its mmap and trim
            # thresholds by itself, so `RAISED_THRESHOLDS` is applied too. Otherwise only glibc's
            # initial values are restored.
            set_options(DEFAULTS if users_options() else DEFAULTS | RAISED_THRESHOLDS)
            return_freed_memory()


def return_freed_memory() -> None:
    """Returns the heap's free pages to the system, unless `keep_freed_memory` is in effect."""
    if not _is_keeping and (libc := load_glibc()):
        libc.malloc_trim(0)
