"""Isolates untrusted programs with Linux namespaces and resource limits (docs/code_rewards.md).

Nothing here needs root or an installed program.
"""

import ctypes
import errno
import gc
import math
import os
import resource
import signal
import sys
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import NamedTuple, NoReturn

# Constants from linux/sched.h, linux/mount.h, linux/prctl.h and linux/capability.h.
NEW_USER = 0x10000000
NEW_MOUNTS = 0x00020000
NEW_PIDS = 0x20000000
NEW_NETWORK = 0x40000000
NEW_IPC = 0x08000000
NEW_HOST_NAME = 0x04000000
READ_ONLY = 1
NO_SUID = 2
NO_DEVICES = 4
REMOUNT = 32
BIND = 4096
RECURSIVE = 16384
PRIVATE = 1 << 18
PARENT_DEATH_SIGNAL = 1
DUMPABLE = 4
NO_NEW_PRIVILEGES = 38
CAPABILITY_VERSION = 0x20080522
# Constants from asm/unistd.h and linux/fcntl.h.
MOUNT_SETATTR = 442
AT_FDCWD = -100
AT_RECURSIVE = 0x8000

# The sandbox's root file system is mounted here, because this folder exists on every Linux.
ROOT = "/proc"
# With full isolation, programs can write only to this folder.
FOLDER = "/sandbox"
# If root started the run, sandboxed programs get user ids starting at this number. No Linux
# distribution uses these ids. In a container with a smaller range of user ids, they start lower;
# see `own_uid`.
FIRST_UID = 0x70000000
DEVICES = ("/dev/null", "/dev/zero", "/dev/random", "/dev/urandom")
NOBODY = 65534
MAX_FILES = 64  # limit on the open files of a process


class Limits(NamedTuple):
    """The resource limits of a program. `rlzoo.rewards.code.CodeReward` describes them."""

    seconds: float
    memory_mb: int
    processes: int
    output_kb: int
    files_mb: int
    isolation: str


libc = ctypes.CDLL(None, use_errno=True)


def system_call(name: str, *arguments: object) -> None:
    if getattr(libc, name)(*arguments) == -1:
        error = ctypes.get_errno()
        raise OSError(error, f"{name}: {os.strerror(error)}")


def launch(
    connection: Connection, limits: Limits, serve: Callable[[Connection, Limits, int], None]
) -> NoReturn:
    """Enters new namespaces, and forks a process in them that calls `serve`.

    That process first reports over the connection that it is ready, or sends the error that
    occurred. With `isolation="limits"`, no namespaces are created.

    Args:
        serve: runs the programs. Its last argument is a descriptor of the process's
            `/proc/self/statm`.
    """
    try:
        end_with_parent()
        # Programs may run as another user, who must be able to read the folders that are created
        # here.
        os.umask(0o022)
        uid = own_uid()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        if limits.isolation == "full":
            enter_namespaces(uid)
        if os.fork():
            connection.close()
            os.wait()
            os._exit(0)
        statm = os.open("/proc/self/statm", os.O_RDONLY)
        if limits.isolation == "full":
            mount_files(limits)
        drop_privileges(uid)
        # Set the parent-death signal again, because changing the user resets it.
        end_with_parent()
        # Fail early if this user cannot read the standard library, which programs import.
        os.listdir(os.path.dirname(os.__file__))
        # Exempts the existing objects from garbage collection. Otherwise each forked process's
        # collector would write to their memory pages, and so cause them to be copied.
        gc.freeze()
        connection.send_bytes(b"")
        serve(connection, limits, statm)
    except OSError as error:
        connection.send_bytes(str(error).encode())
    finally:
        os._exit(1)


def own_uid(uid_map: str = "/proc/self/uid_map") -> int:
    """Returns the user id for sandboxed programs, for use when rlzoo runs as root.

    Each process gets a different id, because the limit on processes counts per user. The id is 0 in
    a container that has no user but root.
    """
    with open(uid_map) as file:
        first, _, count = map(int, file.readlines()[-1].split())
    return first + min(FIRST_UID, count // 2) + os.getpid() % max(1, count // 2)


def end_with_parent() -> None:
    system_call("prctl", PARENT_DEATH_SIGNAL, signal.SIGKILL, 0, 0, 0)


def enter_namespaces(uid: int) -> None:
    """Moves this process into new namespaces for mounts, pids, network, IPC and host name.

    Root can do this directly. Other users also create a user namespace, which gives them the rights
    to create the other namespaces.

    Args:
        uid: the user that a container's root switches to if it may not create namespaces; see
            `own_uid`.
    """
    new = NEW_MOUNTS | NEW_PIDS | NEW_NETWORK | NEW_IPC | NEW_HOST_NAME
    if os.geteuid() == 0 and uid:
        try:
            system_call("unshare", new)
            return
        except PermissionError:
            become(uid)
            # Makes the process dumpable. Otherwise the files in /proc/self, which are written
            # below, would belong to root.
            system_call("prctl", DUMPABLE, 1, 0, 0, 0)
            end_with_parent()
    user = os.geteuid()
    group = os.getegid()
    system_call("unshare", new | NEW_USER)
    files = {"setgroups": "deny", "uid_map": f"{NOBODY} {user} 1", "gid_map": f"{NOBODY} {group} 1"}
    for name, text in files.items():
        with open(f"/proc/self/{name}", "w") as file:
            file.write(text)


def become(uid: int) -> None:
    """Switches permanently from root to another user."""
    if sys.platform != "linux":
        raise OSError("isolation needs Linux")
    os.setgroups([])
    os.setresgid(uid, uid, uid)
    os.setresuid(uid, uid, uid)


def mount_files(limits: Limits) -> None:
    """Builds the file system that programs see, and changes the root to it.

    It has only Python, its packages and the system's programs and libraries, all read-only, the
    `DEVICES`, and one empty writable folder in memory. That folder also serves as /dev/shm.
    """

    def mount(source: str, target: str, kind: str | None, flags: int, options: str = "") -> None:
        texts = [None if text is None else text.encode() for text in (source, target, kind)]
        system_call("mount", *texts, ctypes.c_ulong(flags), options.encode())

    mount("none", "/", None, RECURSIVE | PRIVATE)
    mount("tmpfs", ROOT, "tmpfs", NO_SUID | NO_DEVICES, "size=1m,mode=755")
    # This includes packages that were installed with `pip --user`.
    packages = [path for path in sys.path if path.endswith("-packages")]
    system = ("/usr", "/bin", "/lib", "/lib64")
    for path in (*system, *DEVICES, sys.base_prefix, sys.prefix, *packages):
        target = ROOT + path
        if os.path.lexists(target) or not os.path.exists(path):
            continue
        if os.path.islink(path) and path in system:
            os.symlink(os.readlink(path), target)
            continue
        if path in DEVICES:
            os.makedirs(os.path.dirname(target), exist_ok=True)
            os.close(os.open(target, os.O_CREAT))
            mount(path, target, None, BIND)
            continue
        os.makedirs(target)
        try:
            mount(path, target, None, BIND)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            # A user namespace can bind a folder only together with the mounts inside it. NVIDIA's
            # containers and WSL mount their drivers in /usr.
            mount(path, target, None, BIND | RECURSIVE)
            make_mounts_read_only(target)
        # Read the flags of the original mount. The remount must repeat them, because it is not
        # allowed to remove them.
        kept = os.statvfs(target).f_flag & 0xF
        mount("none", target, None, REMOUNT | BIND | READ_ONLY | NO_SUID | NO_DEVICES | kept)
    os.symlink(FOLDER, ROOT + "/dev/shm")
    os.mkdir(ROOT + FOLDER)
    size = f"size={limits.files_mb}m,nr_inodes=1000,mode=777"
    mount("tmpfs", ROOT + FOLDER, "tmpfs", NO_SUID | NO_DEVICES, size)
    mount("none", ROOT, None, REMOUNT | BIND | READ_ONLY | NO_SUID | NO_DEVICES)
    os.chroot(ROOT)
    os.chdir(FOLDER)


def make_mounts_read_only(path: str) -> None:
    """Makes a mount and all mounts inside it read-only. This needs Linux 5.12.

    It calls `mount_setattr` by its number, because glibc has that function only since 2.36.
    """
    # A `struct mount_attr`, whose first field holds the flags to set.
    attributes = (ctypes.c_uint64 * 4)(READ_ONLY | NO_SUID | NO_DEVICES)
    size = ctypes.c_size_t(ctypes.sizeof(attributes))
    system_call("syscall", MOUNT_SETATTR, AT_FDCWD, path.encode(), AT_RECURSIVE, attributes, size)


def drop_privileges(uid: int) -> None:
    """Permanently gives up root, or the capabilities that the user namespace granted."""
    if os.geteuid() == 0 and uid:
        become(uid)
    header = (ctypes.c_uint32 * 2)(CAPABILITY_VERSION, 0)
    system_call("capset", header, (ctypes.c_uint32 * 6)())
    system_call("prctl", NO_NEW_PRIVILEGES, 1, 0, 0, 0)
    # This keeps programs from reading the memory of this process.
    system_call("prctl", DUMPABLE, 0, 0, 0, 0)


def limit_process(limits: Limits, memory: int) -> None:
    """Sets the resource limits of a program's process.

    Without namespaces, a program may start no other process or thread, because nothing would end
    them.
    """
    # Allow one extra process, because the runner process that starts the program also counts
    # towards the limit.
    processes = limits.processes + 1 if limits.isolation == "full" else 0
    for name, limit in {
        "CPU": math.ceil(limits.seconds),
        "AS": memory + limits.memory_mb * 2**20,
        "NPROC": processes,
        "FSIZE": 1024 * limits.output_kb,
        "NOFILE": MAX_FILES,
        "CORE": 0,
    }.items():
        number = getattr(resource, f"RLIMIT_{name}")
        highest = resource.getrlimit(number)[1]
        limit = limit if highest == resource.RLIM_INFINITY else min(limit, highest)
        resource.setrlimit(number, (limit, limit))
