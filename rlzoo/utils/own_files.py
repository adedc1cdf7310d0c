"""Ensures that rlzoo removes and overwrites only files that it wrote itself.

Each output folder, such as a run's, has a record, `.rlzoo-files`, which lists the files and
subfolders that rlzoo has written there. A command calls `require_own` before it starts, and writes
through `reserve` or `own_write`. A name is recorded before its file appears, so a killed command
leaves no unrecorded file.

Files that people may edit, such as settings, tables and reports, are recorded with a digest. Once
edited, such a file counts as the user's. Folders and growing files are recorded by name only. Names
are relative, so the record stays valid in a copy of the folder.
"""

import fcntl
import hashlib
import itertools
import json
import logging
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from rlzoo.errors import UserError
from rlzoo.utils.atomic_files import atomic_write
from rlzoo.utils.known_files import has_unrecorded_run, recognized_files

log = logging.getLogger(__name__)

RECORD = ".rlzoo-files"
# `.rlzoo-files` stores a content hash for each file that rlzoo wrote. Two words can replace the
# hash: "any" (the file is rlzoo's whatever it contains) and "removed" (the file was deleted).
ANY_CONTENT = "any"
REMOVED = "removed"


def has_record(folder: Path) -> bool:
    return (folder / RECORD).is_file()


def read_record(folder: Path) -> dict[str, list[str]]:
    """Maps each file that rlzoo wrote in a folder to its content hashes, the latest first.

    If the record is missing, or a run was copied into the folder without its own, files are also
    recognized by their content.
    """
    digests = recorded_files(folder)
    if digests and not has_unrecorded_run(folder, digests):
        return digests
    return {name: [ANY_CONTENT] for name in recognized_files(folder)} | digests


def recorded_files(folder: Path) -> dict[str, list[str]]:
    """Returns the part of `read_record` that is in the file `.rlzoo-files`.

    The previous digest is still accepted, because a process may be killed after it has recorded a
    new version of a file but before it has replaced the file.
    """
    lines = (folder / RECORD).read_bytes().splitlines() if has_record(folder) else []
    digests: dict[str, list[str]] = {}
    for line in lines:
        # Skip invalid lines, because a full disk may have cut a line off.
        with suppress(ValueError, TypeError):
            name, digest = json.loads(line)
            digests[name] = [] if digest == REMOVED else [digest, *digests.get(name, [])[:1]]
    return {name: values for name, values in digests.items() if values}


def record(folder: Path, name: str, digest: str = ANY_CONTENT) -> None:
    """Adds the file or subfolder `name` to the list of files that rlzoo wrote in `folder`."""
    append_entry(folder, read_record(folder), name, digest)


def append_entry(folder: Path, digests: dict[str, list[str]], name: str, digest: str) -> None:
    """Appends a file's name and hash to `.rlzoo-files`, unless that would change nothing.

    Args:
        digests: the result of `read_record`. Files that it has recognized by their content are
            added to the record.
    """
    if digests.get(name, [REMOVED])[0] == digest:
        return
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / RECORD).open("a", encoding="utf-8") as file:
        # Lock the file, because appending is not atomic on NFS. Errors are ignored, because some
        # file systems have no locks.
        with suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_EX)
        recognized = sorted(digests.keys() - recorded_files(folder).keys())
        entries = [(other, ANY_CONTENT) for other in recognized]
        # A line break comes before each entry, in case the last line was cut off.
        file.write("".join(f"\n{json.dumps(entry)}" for entry in [*entries, (name, digest)]))


def file_digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()[:16]


def has_content(path: Path) -> bool:
    """Returns whether a path exists (even as a broken link) and is not an empty folder."""
    try:
        return any(path.iterdir())
    except OSError:
        return os.path.lexists(path)


def is_unedited(folder: Path, name: str) -> bool:
    """Returns whether a file still matches a content hash that rlzoo saved when writing it."""
    digests = read_record(folder).get(name)
    path = folder / name
    return digests is not None and path.is_file() and file_digest(path) in digests


def foreign_files(folder: Path, names: Iterable[str]) -> list[str]:
    """Returns the existing files among `names` that were edited, or not written by rlzoo.

    An edit is noticed only in a file that was recorded with a content hash.
    """
    # Check which files exist before reading `.rlzoo-files`. In the opposite order, another rank
    # could register and write a new file between the two steps.
    existing = [name for name in names if has_content(folder / name)]
    digests = read_record(folder) if existing else {}
    doubtful = [name for name in existing if ANY_CONTENT not in digests.get(name, [])]
    return [name for name in doubtful if not is_unedited(folder, name)]


def is_own(folder: Path, name: str) -> bool:
    """Returns whether `name` exists in `folder` and was written by rlzoo."""
    return has_content(folder / name) and not foreign_files(folder, [name])


def require_own(folder: Path, names: Iterable[str], setting: str | None = None) -> None:
    """Raises a UserError if any of `names` exists in `folder` and was not written by rlzoo.

    Args:
        setting: the setting or flag with which the user can choose another location.
    """
    if foreign := foreign_files(folder, names):
        pronoun = "it" if len(foreign) == 1 else "them"
        alternative = f", or choose another {setting}" if setting else ""
        raise UserError(
            f"{folder if folder.name else folder.absolute()} has {', '.join(foreign)}, which"
            " rlzoo would overwrite but doesn't recognize as its own output. Move or remove"
            f" {pronoun}{alternative}."
        )


def reserve(folder: Path, name: str) -> Path:
    """Registers a file or folder as written by rlzoo, and returns the path to write to.

    Raises:
        UserError: the name already exists, and rlzoo did not write it.
    """
    require_own(folder, [name])
    record(folder, name)
    return folder / name


@contextmanager
def own_write(folder: Path, name: str) -> Iterator[Path]:
    """Yields a temporary path for an atomic write; registers the file as written by rlzoo.

    The file's content hash is stored too. An earlier version without a hash, as in a copy without
    hidden files, may have been edited, and is renamed.

    Raises:
        UserError: the file exists, and rlzoo did not write it or it has been edited since.
    """
    require_own(folder, [name])
    with atomic_write(folder / name) as partial:
        yield partial
        path = folder / name
        is_changed = path.is_file() and file_digest(path) != file_digest(partial)
        if is_changed and not is_unedited(folder, name):
            move_aside(path)
        record(folder, name, file_digest(partial))


def write_text(folder: Path, name: str, text: str) -> None:
    """Writes a text file with `own_write`."""
    with own_write(folder, name) as partial:
        partial.write_text(text, encoding="utf-8")


def remove_own(folder: Path, name: str) -> None:
    """Deletes a file if rlzoo wrote it, and notes the deletion in `.rlzoo-files`."""
    if not foreign_files(folder, [name]):
        digests = read_record(folder)
        (folder / name).unlink(missing_ok=True)
        append_entry(folder, digests, name, REMOVED)


def move_aside(path: Path) -> None:
    """Renames a file that may be the user's to `STEM.edited-N.SUFFIX`, with a warning."""
    paths = (path.with_stem(f"{path.stem}.edited-{number}") for number in itertools.count(1))
    target = next(itertools.filterfalse(os.path.lexists, paths))
    path.rename(target)
    log.warning("%s may have been edited or written by hand. Moved it to %s.", path, target.name)


def next_earlier_name(*folders: Path) -> str:
    """Returns the first name `earlier_N` that none of the folders has."""
    names = (f"earlier_{number}" for number in itertools.count(1))
    return next(name for name in names if not any(os.path.lexists(x / name) for x in folders))


def move_into(path: Path, target: Path) -> None:
    """Moves a file, link or folder into the folder `target`, which is created if needed."""
    target.mkdir(exist_ok=True)
    path.rename(target / path.name)


def move_own(folder: Path, name: str, target: Path) -> None:
    """Moves a file that rlzoo wrote into the folder `target`, and updates `.rlzoo-files`."""
    digests = read_record(folder)
    path = folder / name
    if path.is_symlink():
        # A relative link would lead elsewhere from its new folder.
        target.mkdir(exist_ok=True)
        (target / name).symlink_to(path.resolve())
        path.unlink()
    else:
        move_into(path, target)
    append_entry(folder, digests, name, REMOVED)
