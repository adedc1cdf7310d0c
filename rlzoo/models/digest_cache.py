"""Caches a weight file's tensor hashes on disk, so only one process reads the weights."""

import fcntl
import hashlib
import json
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from huggingface_hub import constants

# maps each tensor's name to its hash
Digests = dict[str, str]

# The assumed resolution of a file system's timestamps. Two writes within one tick leave the same
# timestamps.
TICK_SECONDS = 0.02
# The assumed timestamp resolution, in seconds, if a file system stores whole seconds.
COARSE_TICK_SECONDS = 2.0


def cached_digests(path: Path, compute: Callable[[Path], Digests]) -> Digests:
    """Returns the tensor hashes `compute(path)`, cached until the weights at `path` change.

    `path` is a file or a sharded checkpoint.

    The ranks call this before they can communicate. The first one locks the cache entry and reads
    the weights, and the others wait for its result. If the cache cannot be written, every call
    reads the weights.
    """
    version = file_version(path)
    entry = entry_of(path, version)
    try:
        entry.parent.mkdir(parents=True, exist_ok=True)
        stream = entry.open("a+b", buffering=0)
    except OSError:
        return compute(path)
    with stream:
        with suppress(OSError):  # Some file systems have no locks.
            fcntl.flock(stream, fcntl.LOCK_EX)
        # Reading fails if the entry is new or damaged; the digests are then computed below.
        with suppress(OSError, ValueError, KeyError, TypeError):
            stream.seek(0)
            return dict(json.load(stream)[version])
        digests = compute(path)
        with suppress(OSError):
            stream.truncate(0)
            stream.write(json.dumps({version: digests}).encode())
        return digests


def entry_of(path: Path, version: str) -> Path:
    """Returns the file that caches the hashes of one version of the weights at `path`.

    Each version has its own entry. Nodes that share the cache may have their own copies of a model
    at the same path, and must neither wait for nor evict each other.
    """
    cache = os.environ.get("HF_ASSETS_CACHE") or constants.HF_ASSETS_CACHE
    name = hashlib.blake2b(bytes(path.resolve()) + version.encode(), digest_size=16).hexdigest()
    return Path(cache, "rlzoo", "weight_digests", f"{name}.json").expanduser()


def file_version(path: Path) -> str:
    """Returns a string that changes whenever the file or folder is written again.

    It includes ctime, which no program can set back, unlike mtime.
    """
    stats = [file.stat() for file in (path, *sorted(path.rglob("*")))]
    changed_at = max(stat.st_ctime for stat in stats)
    tick = COARSE_TICK_SECONDS if changed_at.is_integer() else TICK_SECONDS
    if abs(time.time() - changed_at) < tick:
        time.sleep(tick)
    return str([(x.st_ino, x.st_size, x.st_mtime_ns, x.st_ctime_ns) for x in stats])
