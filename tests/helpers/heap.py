"""Observes glibc's malloc."""

import ctypes
from contextlib import suppress

IS_MMAPPED = 2  # the bit in a block's size field, which precedes the block
FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class HeapStatistics(ctypes.Structure):
    """`struct mallinfo2`, in which `fordblks` is the number of free bytes."""

    _fields_ = [(name, ctypes.c_size_t) for name in FIELDS.split()]


def load_libc() -> ctypes.CDLL:
    libc = ctypes.CDLL("libc.so.6")
    libc.malloc.restype = ctypes.c_void_p
    libc.malloc.argtypes = [ctypes.c_size_t]
    libc.free.argtypes = [ctypes.c_void_p]
    return libc


def is_mapped(size: int) -> bool:
    """Whether a new block of so many bytes gets pages of its own, which `free` returns."""
    libc = load_libc()
    block = libc.malloc(size)
    header = ctypes.c_size_t.from_address(block - ctypes.sizeof(ctypes.c_size_t)).value
    libc.free(block)
    return bool(header & IS_MMAPPED)


def maps_large_blocks() -> bool | None:
    """Whether malloc maps a block that is larger than the free heap; None without glibc."""
    with suppress(OSError, AttributeError):
        libc = load_libc()
        libc.mallinfo2.restype = HeapStatistics
        return is_mapped(libc.mallinfo2().fordblks + 2**27)
    return None
