"""Queries the memory and cores available to this process, and watches and limits processes.

This module hides the differences between Linux and macOS. Memory and cores respect the limits of a
container or a SLURM job.
"""

import ctypes
import math
import os
import re
import resource
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from rlzoo.utils.linux_calls import memfd_create, pidfd_open

# Some functions compare `sys.platform` directly instead of using this constant, because mypy
# understands only the direct comparison.
IS_LINUX = sys.platform == "linux"
# This is read on import, because Lightning sets the variable itself when it starts several ranks.
USER_SETS_THREADS = "OMP_NUM_THREADS" in os.environ
GROUPS = Path("/sys/fs/cgroup")
MEMBERSHIP = Path("/proc/self/cgroup")
PR_SET_PDEATHSIG = 1  # This constant is defined in linux/prctl.h.
WATCH_SECONDS = 0.05  # the interval at which `watch_process` checks a process


# --- memory and cores -----------------------------------------------------------------------------


def machine_bytes() -> int:
    machine = psutil.virtual_memory().total
    names = ("memory.max", "memory.limit_in_bytes")
    limits = (read_numbers(folder / name) for folder in groups("memory") for name in names)
    return min([machine, *(number for numbers in limits for number in numbers)])


def is_in_memory(folder: Path) -> bool:
    """Returns whether a folder's files take this machine's memory, as those in /dev/shm do."""
    path = folder.resolve()
    # Of several mounts at the same path, the last one hides the others.
    kinds = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    return next((kinds[x] for x in (path, *path.parents) if x in kinds), "") in ("tmpfs", "ramfs")


def available_cores() -> int:
    """Returns the number of CPU cores that this process may use, which is at least 1.

    A CPU quota counts too, since `docker run --cpus` limits the CPU time and not the number of
    cores.
    """
    cores = psutil.cpu_count() or 1
    if sys.platform == "linux":
        cores = len(os.sched_getaffinity(0))
    for folder in groups("cpu"):
        names = ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")
        match [number for name in names for number in read_numbers(folder / name)]:
            case [quota, period]:
                cores = min(cores, math.ceil(quota / period))
    return max(1, cores)


def groups(controller: str) -> Iterator[Path]:
    """Yields the folders of this process's control groups (v1 or v2), the innermost first.

    In a container, some of the folders may not exist, because `MEMBERSHIP` can list their paths on
    the host.
    """
    if not MEMBERSHIP.exists():
        return
    for line in MEMBERSHIP.read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            root = GROUPS / controller if controllers else GROUPS
            folder = root / path.strip("/")
            yield from (x for x in (folder, *folder.parents) if x.is_relative_to(root))


def read_numbers(file: Path) -> list[int]:
    """Returns the numbers in a cgroup file, or [] if it is missing or says "max" or "-1"."""
    words = file.read_text().split() if file.is_file() else []
    return [int(word) for word in words] if all(map(str.isdecimal, words)) else []


@contextmanager
def restored_affinity() -> Iterator[None]:
    """On exit from the block, resets every thread to the caller's original CPU affinity.

    It does nothing on other systems than Linux, which do not bind threads to cores.
    """
    if sys.platform == "linux":
        cores = os.sched_getaffinity(0)
        try:
            yield
        finally:
            for thread in os.listdir("/proc/self/task"):
                # The thread may have ended since it was listed.
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread), cores)
    else:
        yield


def process_peak() -> float:
    """Returns this process's peak resident memory since the last reset, in bytes.

    If the kernel does not track a peak, it returns the current resident memory.
    """
    with suppress(OSError):
        if match := re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text()):
            return 1024.0 * int(match[1])
    return float(psutil.Process().memory_info().rss)


def reset_process_peak() -> None:
    # The kernel may not track a peak, or may forbid resetting it.
    with suppress(OSError):
        Path("/proc/self/clear_refs").write_text("5")


# --- files in memory ------------------------------------------------------------------------------


class MemoryFileAddress(NamedTuple):
    """Identifies a `MemoryFile` for the other processes of the machine."""

    process: int
    descriptor: int
    name: str

    def locate(self) -> Path:
        """Returns the path that opens the file, or raises an OSError if there is none."""
        path = Path(f"/proc/{self.process}/fd/{self.descriptor}")
        # In another container, the same numbers may belong to another file.
        if self.name not in str(path.readlink()):
            raise FileNotFoundError(f"{path} is not {self.name}")
        return path


class MemoryFile:
    """A file in memory, which other processes can open until its `stream` is closed.

    Unlike a file in /dev/shm, it has no limit on its size in a container, and does not outlast the
    processes that use it.

    Raises:
        OSError: the system has no such files, as macOS.
    """

    def __init__(self, name: str) -> None:
        if not IS_LINUX:
            raise OSError("this system has no memfd_create")
        self.stream = os.fdopen(memfd_create(name), "wb")
        self.address = MemoryFileAddress(os.getpid(), self.stream.fileno(), name)
        self.address.locate()


# --- other processes ------------------------------------------------------------------------------


def process_namespace() -> str:
    """Returns an id of this process's PID namespace, or "" if it is unknown.

    Processes with the same id see the same process ids.
    """
    if not IS_LINUX:
        return f"{socket.gethostname()} {psutil.boot_time():.0f}"
    with suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    return ""


def start_time(pid: int) -> str | None:
    """Returns a process's start time, or None if the process has ended.

    The start time distinguishes the process from a later one that reuses its id.
    """
    with suppress(OSError, psutil.Error):
        # On Linux, read the start time from /proc, in ticks since boot. psutil's value would change
        # whenever the system clock is set.
        if IS_LINUX:
            state, *fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            return None if state == "Z" else fields[18]
        process = psutil.Process(pid)
        return None if process.status() == psutil.STATUS_ZOMBIE else str(process.create_time())
    return None


def open_process(pid: int) -> int | None:
    """Returns a file descriptor that becomes readable when the process ends.

    Returns None if the process has already ended, or if the system has no such descriptors.
    """
    if IS_LINUX:
        with suppress(OSError):
            descriptor: int = pidfd_open(pid)
            return descriptor
    return None


# --- limits of a worker ---------------------------------------------------------------------------


def limit_process(parent: int, extra_bytes: int) -> None:
    """Caps this forked process's memory growth at `extra_bytes`, and ends it with its parent.

    On Linux, an allocation beyond the limit fails. Elsewhere, a watchdog kills the process once it
    exceeds the limit. The watchdog is a process and not a thread, because one long arithmetic
    operation blocks all Python threads.
    """
    process = psutil.Process()
    if IS_LINUX:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        # The prctl call requests a SIGKILL when the parent ends. If the parent has ended already,
        # that signal never arrives.
        if os.getppid() != parent:
            os._exit(1)
        _, hard = resource.getrlimit(resource.RLIMIT_AS)
        limit = process.memory_info().vms + extra_bytes
        resource.setrlimit(resource.RLIMIT_AS, (limit if hard < 0 else min(limit, hard), hard))
    elif os.fork() == 0:
        try:
            watch_process(process, parent, extra_bytes)
        finally:
            os._exit(0)


def watch_process(process: psutil.Process, parent: int, extra_bytes: int) -> None:
    """Kills `process` when it uses too much memory or its parent ends.

    This is the watchdog of `limit_process`. It runs as a child of the watched process.
    """
    try:
        # Close the inherited file descriptors. Otherwise the watched process's pipes would stay
        # open after that process ends.
        for descriptor in os.listdir("/dev/fd"):
            # The descriptor that was used to list /dev/fd is already closed.
            with suppress(OSError):
                os.close(int(descriptor))
        # The limit is the parent's resident memory plus `extra_bytes`. The parent's memory is
        # included because inherited pages count as a forked process's own once it uses them.
        limit = psutil.Process(parent).memory_info().rss + extra_bytes
        while os.getppid() == process.pid:
            if process.ppid() != parent or process.memory_info().rss > limit:
                break
            time.sleep(WATCH_SECONDS)
    finally:
        # The process is also killed if the watchdog fails, so that it never runs without limits.
        process.kill()
