"""Writes files so that no reader sees them half written."""

import json
import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any


@contextmanager
def atomic_write(path: Path, writer: int | str = 0) -> Iterator[Path]:
    """Yields a temporary path next to `path`, to be renamed to `path` when the block ends.

    So `path` is never half written. After an error the temporary file is removed, since on a full
    disk it would use up the remaining space.

    Args:
        writer: a rank or another unique name, if several processes may write the file at once.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    suffix = f".{writer}.partial" if writer else ".partial"
    # Arrow would take a relative path with a colon for a URI.
    temporary = path.absolute().with_name(path.name + suffix)
    try:
        yield temporary
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def write_json(path: Path, content: Any, rank: int = 0) -> None:
    """Writes a JSON file with `atomic_write`."""
    text = json.dumps(content, indent=2) + "\n"
    with atomic_write(path, rank) as temporary:
        temporary.write_text(text, encoding="utf-8")


def write_shared_file(path: Path, content: bytes) -> None:
    """Writes a file that all users can read, and that other threads or runs may be writing too.

    A file that has this content already stays as it is, since a rank that is reading it would take
    a new modification time for a change.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.{uuid.uuid4().hex}.partial")
    try:
        temporary.write_bytes(content)
        temporary.chmod(0o644)
        try:
            os.link(temporary, path)
        except OSError:
            # The file exists, or the file system has no hard links.
            if not path.is_file() or path.read_bytes() != content:
                os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
