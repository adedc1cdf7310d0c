"""Makes sure that all ranks resume the same checkpoint. Otherwise they would wait for each other
in different collectives, or train different weights."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import xxhash

from rlzoo.errors import UserError
from rlzoo.models.checkpoints import JOIN_SHARDS

VISIBILITY_SECONDS = 30  # how late a network file system may show a new file
TAIL_BYTES = 65_536  # a file of torch ends with the checksums of its tensors
NO_CHECKPOINT = "no checkpoint"

Gather = Callable[[str], list[str]]


def gather_until_equal(look: Callable[[], str], gather: Gather) -> list[str]:
    """What each rank sees in the file system. They look again for a while if they differ."""
    views = gather(look())
    for _ in range(VISIBILITY_SECONDS):
        if len(set(views)) == 1:
            break
        time.sleep(1)
        views = gather(look())
    return views


def describe_checkpoint(location: str | os.PathLike[str] | None) -> str:
    """A text that is the same for copies of a checkpoint. It reads only the ends of the files."""
    if not location:
        return NO_CHECKPOINT
    if "://" in str(location):
        return str(location)
    path = Path(location).expanduser()
    files = [path]
    if path.is_dir():
        files = sorted([*path.rglob("*.pt"), *path.glob("*.distcp"), *path.glob(".metadata")])
    with suppress(OSError):  # the reader names the cause if no rank can open it
        checksum = xxhash.xxh32(b"".join(map(read_tail, files))).hexdigest()
        return f"a checkpoint of {len(files)} file(s) with the checksum {checksum}"
    return NO_CHECKPOINT


def read_tail(file: Path) -> bytes:
    with file.open("rb") as stream:
        stream.seek(max(0, file.stat().st_size - TAIL_BYTES))
        return stream.read()


def require_same_checkpoint(
    locate: Callable[[], str | os.PathLike[str] | None], gather: Gather, member: str = "rank"
) -> None:
    """Raises a UserError on all ranks unless all find the same checkpoint, or none; collective.

    Args:
        locate: returns where this rank expects the checkpoint.
        member: what takes part in `gather`, for the message.
    """
    views = gather_until_equal(lambda: describe_checkpoint(locate()), gather)
    for index, view in enumerate(views):
        if view != views[0]:
            raise UserError(
                f"ckpt_path={locate()}: the ranks find different checkpoints. {member.title()} 0"
                f" finds {views[0]}, but {member} {index} finds {view}. Use a run_dir on a shared"
                f" file system. {JOIN_SHARDS}"
            )
