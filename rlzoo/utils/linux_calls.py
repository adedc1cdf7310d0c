"""Linux system calls that the `os` module lacks in portable builds of Python, such as conda's."""

import ctypes
import os

# This flag from linux/memfd.h closes the descriptor when the process executes another program.
MFD_CLOEXEC = 1
# The system call has this number on both x86-64 and Arm. Older versions of glibc have no wrapper.
SYS_PIDFD_OPEN = 434

libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Creates an in-memory file and returns its descriptor."""
    return checked_descriptor(libc.memfd_create(name.encode(), MFD_CLOEXEC), "memfd_create")


def pidfd_open(pid: int) -> int:
    """Returns a descriptor that becomes readable when a process ends."""
    return checked_descriptor(libc.syscall(SYS_PIDFD_OPEN, pid, 0), "pidfd_open")


def checked_descriptor(descriptor: int, call: str) -> int:
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{call}: {os.strerror(number)}")
    return descriptor
