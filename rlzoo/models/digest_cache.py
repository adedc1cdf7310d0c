"""Keeps the digests of a file of weights, so that one process reads it once."""

import fcntl
import hashlib
import json
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from huggingface_hub import constants

Digests = dict[str, str]  # by the name of a tensor

# A file that is written twice within one tick of its file system's clock keeps its times.
TICK_SECONDS = 0.02
COARSE_TICK_SECONDS = 2.0  # of file systems that store whole seconds


def cached_digests(path: Path, compute: Callable[[Path], Digests]) -> Digests:
    """`compute(path)` of a file or a sharded checkpoint, or its last result if it is unchanged.

    Ranks ask before they are connected. The first one locks the entry and reads the weights, and
    the others wait for its result. If the cache cannot be written, every call reads them.
    """
    version = file_version(path)
    entry = entry_of(path, version)
    try:
        entry.parent.mkdir(parents=True, exist_ok=True)
        stream = entry.open("a+b", buffering=0)
    except OSError:
        return compute(path)
    with stream:
        with suppress(OSError):  # some file systems have no locks
            fcntl.flock(stream, fcntl.LOCK_EX)
        with suppress(OSError, ValueError, KeyError, TypeError):  # it is new or damaged
            stream.seek(0)
            return dict(json.load(stream)[version])
        digests = compute(path)
        with suppress(OSError):
            stream.truncate(0)
            stream.write(json.dumps({version: digests}).encode())
        return digests


def entry_of(path: Path, version: str) -> Path:
    """Each version has its own entry: nodes that share the cache may have their own copies of a
    model at one path, and must neither wait for nor evict one another."""
    cache = os.environ.get("HF_ASSETS_CACHE") or constants.HF_ASSETS_CACHE
    name = hashlib.blake2b(bytes(path.resolve()) + version.encode(), digest_size=16).hexdigest()
    return Path(cache, "rlzoo", "weight_digests", f"{name}.json").expanduser()


def file_version(path: Path) -> str:
    """A text that changes with every later write. Unlike mtime, no program can set ctime back."""
    stats = [file.stat() for file in (path, *sorted(path.rglob("*")))]
    changed_at = max(stat.st_ctime for stat in stats)
    tick = COARSE_TICK_SECONDS if changed_at.is_integer() else TICK_SECONDS
    if abs(time.time() - changed_at) < tick:
        time.sleep(tick)
    return str([(x.st_ino, x.st_size, x.st_mtime_ns, x.st_ctime_ns) for x in stats])
