"""Checks at startup whether another run or callback also uses the checkpoint folder."""

import filecmp
import itertools
import logging
import os
import secrets
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from lightning import Trainer

from rlzoo.callbacks.checkpoint_files import link_or_copy, list_files
from rlzoo.callbacks.model_checkpoint import lightnings_checkpoints
from rlzoo.errors import UserError
from rlzoo.logs.run_folder import BEST, SAVED, checkpoint_files, is_checkpoint_name, numbered_files
from rlzoo.models.checkpoint_agreement import gather_until_equal
from rlzoo.models.checkpoints import JOIN_SHARDS, data_state, read_state
from rlzoo.utils.own_files import foreign_files, move_into, next_earlier_name, record
from rlzoo.utils.ranks import all_gather, sharing_errors, world

log = logging.getLogger(__name__)


def find_trunk(checkpoint: Path, folder: Path) -> Path | None:
    """Returns the checkpoint folder of the other run that this run starts from, or None.

    That is the checkpoint's folder, if it belongs to another run than the one in `folder`. A single
    copied checkpoint, or a file of ModelCheckpoint, gives None, since it may come from the run in
    `folder`.
    """
    source = checkpoint.resolve().parent
    if source == folder.resolve():
        return None
    has_last = (source / "last.ckpt").exists() or source.name == folder.name
    holds_run = list_files(source, BEST) or (list_files(source, SAVED) and has_last)
    return source if holds_run else None


def keep_unranked_weights(folder: Path, ranked: Collection[str]) -> None:
    """Gives a lasting name to the best weights that a resumed run has not taken into its ranking.

    They were chosen by another score or a larger `keep_best`, or after the resumed checkpoint. No
    better weights have superseded them.
    """
    files = [path for path in numbered_files(folder, BEST) if path.name not in ranked]
    copies = [str(lasting_copy(path)) for path in files if path.is_file()]
    if copies:
        log.warning(
            "Earlier best checkpoints are no longer considered for best.ckpt. They are kept in"
            f" {', '.join(copies)}."
        )


def lasting_copy(weights: Path) -> Path:
    """Hard-links a file of weights under a name that no save removes, and returns that path."""
    first = weights.with_name(f"earlier_best_{weights.name}")
    others = (first.with_stem(f"{first.stem}-{number}") for number in itertools.count(2))
    candidates = itertools.chain([first], others)
    copy = next(path for path in candidates if not path.exists() or filecmp.cmp(path, weights))
    link_or_copy(weights, copy)
    return copy


def name_of_copied_best(folder: Path) -> str | None:
    """Returns the name `weights_N.ckpt` of `best.ckpt`, if a copy has made a file of that link."""
    file = folder / "best.ckpt"
    if file.is_symlink() or not is_saved_by_rlzoo(file):
        return None
    return f"weights_{data_state(read_state(file))['rollout_step']:06d}.ckpt"


def keep_foreign_checkpoints(folder: Path) -> None:
    """Moves other programs' files aside if rlzoo would overwrite them.

    It then marks the checkpoint folder as rlzoo's.

    The list of rlzoo's files may be missing, as in a copy without hidden files. So each file's
    content decides whether it is rlzoo's.
    """
    if foreign_files(folder.parent, [folder.name]):
        paths = checkpoint_files(folder)
        if foreign := [path for path in paths if path.exists() and not is_saved_by_rlzoo(path)]:
            names = ", ".join(path.name for path in foreign)
            target = folder / next_earlier_name(folder)
            for path in foreign:
                move_into(path, target)
            log.warning(
                f"Found files in {folder} that rlzoo did not write: {names}. Moved them to"
                f" {target}."
            )
    record(folder.parent, folder.name)


def is_saved_by_rlzoo(path: Path) -> bool:
    try:
        return "Checkpoint" in read_state(path).get("callbacks", {})
    except ValueError, OSError:
        return False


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
        f"run_dir={run_dir} is not shared: rank(s) {', '.join(map(str, ranks))} cannot see rank 0's"
        " files. Each node will store only its own checkpoint shards, which is not enough to resume"
        f" or export. Use a run_dir on a shared file system. {JOIN_SHARDS}"
    )


def refuse_shared_names(trainer: Trainer, folder: Path) -> None:
    """Raises a UserError if a ModelCheckpoint would overwrite one of rlzoo's files."""
    for callback in lightnings_checkpoints(trainer.checkpoint_callbacks):
        if Path(callback.dirpath or "").resolve() != folder.resolve():
            continue
        patterns = [None, callback.CHECKPOINT_NAME_LAST] if callback.save_last else [None]
        for pattern in patterns:
            name = Path(callback.format_checkpoint_name({}, pattern)).name
            if is_checkpoint_name(name):
                raise UserError(
                    f"ModelCheckpoint and rlzoo's Checkpoint both write {folder / name}, and would"
                    " overwrite each other's files. Give ModelCheckpoint a different dirpath."
                )
