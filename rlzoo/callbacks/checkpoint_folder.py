"""Checks at startup whether another run or callback also uses the checkpoint folder."""

import itertools
import logging
import os
import secrets
from contextlib import suppress
from pathlib import Path

from lightning import Trainer

from rlzoo.callbacks.checkpoint_files import list_files
from rlzoo.callbacks.model_checkpoint import lightnings_checkpoints
from rlzoo.models.checkpoint_agreement import gather_until_equal
from rlzoo.models.checkpoints import BEST, JOIN_SHARDS, SAVED, read_state
from rlzoo.utils.own_files import foreign_files, record
from rlzoo.utils.ranks import all_gather, sharing_errors, world

log = logging.getLogger(__name__)


def is_own_name(name: str) -> bool:
    """Returns whether rlzoo replaces or removes files of this name in its checkpoint folder."""
    return name in ("last.ckpt", "best.ckpt") or any(x.fullmatch(name) for x in (SAVED, BEST))


def find_trunk(checkpoint: Path, folder: Path) -> Path | None:
    """Returns the checkpoint folder of the other run that this run starts from, or None.

    That is the checkpoint's folder, if it belongs to another run than the one in `folder`. A single
    copied checkpoint, or a file of ModelCheckpoint, gives None, since it may come from the run in
    `folder`.
    """
    source = checkpoint.resolve().parent
    if source == folder.resolve() or not list_files(source, SAVED):
        return None
    holds_run = (source / "last.ckpt").exists() or list_files(source, BEST)
    return source if holds_run else None


def keep_earlier_run(folder: Path) -> None:
    """Moves an earlier run's checkpoints to a subfolder, so the new run does not remove them."""
    keep_foreign_checkpoints(folder)
    files = [path for path in folder.glob("*") if is_own_name(path.name)]
    if not any(SAVED.fullmatch(path.name) for path in files):
        return
    target = move_to_earlier(folder, files)
    log.warning(
        f"This fit does not continue the run in {folder}, so its checkpoints were moved to"
        f" {target}. To resume it, pass ckpt_path={target / 'last.ckpt'}."
    )


def keep_foreign_checkpoints(folder: Path) -> None:
    """Moves other programs' files aside if rlzoo would overwrite them.

    It then marks the checkpoint folder as rlzoo's.

    In older versions of rlzoo, a plain Trainer kept no list of the files it wrote. So each file's
    content decides whether it is rlzoo's.
    """
    if foreign_files(folder.parent, [folder.name]):
        paths = [path for path in sorted(folder.iterdir()) if is_own_name(path.name)]
        if foreign := [path for path in paths if path.exists() and not is_saved_by_rlzoo(path)]:
            names = ", ".join(path.name for path in foreign)
            target = move_to_earlier(folder, foreign)
            log.warning(f"{folder} had {names}, which rlzoo did not write. See {target}.")
    record(folder.parent, folder.name)


def is_saved_by_rlzoo(path: Path) -> bool:
    try:
        return "Checkpoint" in read_state(path).get("callbacks", {})
    except (ValueError, OSError):
        return False


def move_to_earlier(folder: Path, files: list[Path]) -> Path:
    """Moves files to a new folder `earlier_N`, which it returns."""
    candidates = (folder / f"earlier_{number}" for number in itertools.count(1))
    target = next(path for path in candidates if not path.exists())
    target.mkdir()
    for path in files:
        path.rename(target / path.name)
    return target


def find_separate_ranks(folder: Path) -> list[int]:
    """Returns the ranks that do not share the checkpoint folder with rank 0.

    Rank 0 writes a marker file, and the others look for it. All ranks must call it.
    """
    is_first = world()[0] == 0
    name = f".shared-{secrets.token_hex(8)}"
    with sharing_errors():
        if is_first:
            folder.mkdir(parents=True, exist_ok=True)
            (folder / name).touch()
    marker = folder / all_gather(name)[0]
    try:
        views = gather_until_equal(lambda: str(is_visible(marker)), all_gather)
    finally:
        if is_first:
            marker.unlink()
            # `rmdir` fails, as it should, if the folder already holds checkpoints.
            with suppress(OSError):
                folder.rmdir()
    return [rank for rank, view in enumerate(views) if view != views[0]]


def is_visible(file: Path) -> bool:
    for folder in (file.parent.parent, file.parent):
        with suppress(OSError):
            # Listing a folder makes NFS drop its cache of names that were missing.
            os.listdir(folder)
    return file.exists()


def warn_of_separate_ranks(run_dir: Path, ranks: list[int]) -> None:
    log.warning(
        f"run_dir={run_dir} is not shared: rank(s) {', '.join(map(str, ranks))} do not see the"
        " files of rank 0. Each machine will hold only its own shards of a checkpoint, from which"
        f" nothing can resume or export. Use a run_dir on a shared file system. {JOIN_SHARDS}"
    )


def warn_of_shared_names(trainer: Trainer, folder: Path) -> None:
    """Warns if a ModelCheckpoint would write a file with the same path as one of rlzoo's."""
    for callback in lightnings_checkpoints(trainer.checkpoint_callbacks):
        if Path(callback.dirpath or "").resolve() != folder.resolve():
            continue
        patterns = [None, callback.CHECKPOINT_NAME_LAST] if callback.save_last else [None]
        for pattern in patterns:
            name = Path(callback.format_checkpoint_name({}, pattern)).name
            if is_own_name(name):
                log.warning(
                    f"ModelCheckpoint and rlzoo's Checkpoint both write {folder / name}, and will"
                    " replace each other's files. Give ModelCheckpoint another dirpath."
                )
