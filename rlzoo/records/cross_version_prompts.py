"""Lets a run of another rlzoo version go on if corrections of rlzoo have changed its prompts.

A resume refuses other prompts. The exception is a checkpoint of another version, if the user has
changed neither the settings of the data nor its files.
"""

import functools
import logging
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import rlzoo
from rlzoo.data.saved_rows import SAVED_ROWS
from rlzoo.declarations import Effect
from rlzoo.logs.run_settings import read_settings
from rlzoo.migration import CHANGES, find_data_state
from rlzoo.migration.component_states import seem_untouched
from rlzoo.migration.records import record_of_config
from rlzoo.models.checkpoints import run_state
from rlzoo.records.comparison import Difference, compare, uncompared_keys
from rlzoo.records.digests import named_files, short_digest
from rlzoo.records.effects import effect_of, key_prefixes
from rlzoo.records.record import Record, texts_in
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.ranks import all_gather, world

log = logging.getLogger(__name__)

# `allow_corrections` adds this key to the data module's state. Its value says whether the data's
# files are known to be untouched.
SAME_FILES = "has_same_files"
# This key of the run's state says that another version of rlzoo began the run.
IS_UPGRADED = "is_upgraded"


def begin_resume(checkpoint: dict[str, Any], path: str | os.PathLike[str], now: Record) -> None:
    """Warns of secrets that can't be compared, and of changes since another version of rlzoo.

    All ranks must call it, before the data module loads its state.
    """
    if "Loop" not in checkpoint.get("callbacks", {}):
        return
    before = saved_record(Path(path), checkpoint) or Record()
    if (keys := uncompared_keys(before, now)) and world()[0] == 0:
        log.warning(
            f"Secrets are not stored, so these settings could not be compared with the "
            f"checkpoint: {', '.join(keys)}."
        )
    if not is_of_other_version(checkpoint):
        return
    changes = [*checkpoint.get(CHANGES, ())]
    groups = ("algo", "sampler", "data", "datamodule", "reward")
    if unknown := [x for x in groups if now.settings.get(x) and x not in before.settings]:
        changes.append(f"It has no record of {', '.join(unknown)}. Today's defaults apply there.")
    if added := added_settings(before, now):
        changes.append(f"It lacks these settings, which now apply: {', '.join(added)}.")
    if changes and world()[0] == 0:
        lines = "".join(f"\n- {change}" for change in changes)
        log.warning(f"Another version of rlzoo wrote the checkpoint.{lines}")
    allow_corrections(checkpoint, path, now)


def saved_record(checkpoint: Path, state: dict[str, Any]) -> Record | None:
    """Returns the settings recorded in a checkpoint, or else in its run's config.yaml.

    Returns None if neither exists.
    """
    if record := run_state(state)["record"]:
        return Record.from_dict(record)
    file = checkpoint.parent.parent / "config.yaml"
    if not file.is_file():
        return None
    return Record.from_dict(record_of_config(read_settings(file)))


def added_settings(before: Record, now: Record) -> list[str]:
    """Returns `key=value` for each setting that affects training, and that only `now` has."""
    known = {prefix for key, _ in leaves(before.settings) for prefix in key_prefixes(key)}
    effects = now.declared_effects()
    return [
        f"{key}={value}"
        for key, value in leaves(now.settings)
        if key not in known
        and not key.endswith("_target_")
        and key.rpartition(".")[0] in known
        and value not in (None, False, [], {})
        and effect_of(key, effects) not in (Effect.NOTHING, Effect.EXECUTION, Effect.ROUNDING)
    ]


def allow_corrections(
    checkpoint: dict[str, Any], path: str | os.PathLike[str], now: Record
) -> None:
    """Marks the data module's state in a checkpoint if corrections may have changed its prompts.

    All ranks must call it, before the data module loads that state.

    Args:
        now: the record of the run that resumes.
    """
    state = find_data_state(checkpoint)
    if state is None or not state.get("fingerprint") or not is_of_other_version(checkpoint):
        return
    run = run_state(checkpoint)
    before = Record.from_dict(run["record"] or {})
    differences = [x for x in compare(before, now) if may_change_prompts(x)]
    # The path of a file may differ, since data may move.
    if not all(files_in(x.new, x.key) for x in differences):
        return
    if run["data_files"] is not None:
        is_untouched = run["data_files"] == describe_data_files(now)
    else:
        files = [file for file in data_files(now) if not is_same_saved_rows(file, before)]
        is_untouched = seem_untouched(files, path, have_moved=bool(differences))
    state[SAME_FILES] = all(all_gather(is_untouched and not has_own_reader(now)))


def is_of_other_version(checkpoint: dict[str, Any]) -> bool:
    run = run_state(checkpoint)
    saved = (run["record"] or {}).get("version"), run["source_digest"]
    return saved != (rlzoo.__version__, source_digest())


def began_in_other_version(checkpoint: dict[str, Any]) -> bool:
    """Unlike `is_of_other_version`, this stays true for the later checkpoints of a resumed run."""
    return bool(run_state(checkpoint).get(IS_UPGRADED)) or is_of_other_version(checkpoint)


def describe_data_files(record: Record) -> list[str]:
    """Returns the name and size of each data file. A copy has the same, and they cost no read."""
    return sorted(f"{file.name}: {file.stat().st_size} bytes" for file in data_files(record))


def data_files(record: Record) -> list[Path]:
    return files_in(record.settings.get("data"), "data")


def is_same_saved_rows(file: Path, before: Record) -> bool:
    """Returns whether a file holds the rows that a program has passed to the recorded run too."""
    names = {Path(text).name for _, text in texts_in(before.settings.get("data"), "data")}
    return file.match(SAVED_ROWS) and file.name in names


def has_own_reader(record: Record) -> bool:
    """Returns whether code outside of rlzoo makes the prompts, which may have changed too."""
    texts = texts_in(record.settings.get("data"), "data")
    return any(key.endswith("_target_") and not text.startswith("rlzoo.") for key, text in texts)


@functools.cache
def source_digest() -> str:
    """Returns a digest of rlzoo's code, since the commits between two releases share a version."""
    files = sorted(Path(rlzoo.__file__).parent.rglob("*.py"))
    return short_digest(b"".join(file.read_bytes() for file in files))


def may_change_prompts(difference: Difference) -> bool:
    """Returns whether a setting chooses the prompts."""
    group = difference.key.partition(".")[0]
    if difference.is_digest:
        return False
    if group == "datamodule":
        return difference.effect in (Effect.CONTENT, Effect.TRAINING)
    return group in ("data", "tokenizer")


def files_in(value: Any, key: str) -> list[Path]:
    return [file for name, text in texts_in(value, key) for file in named_files(name, text)]


def unexplained_changes(
    changes: Sequence[str], state: Mapping[str, Any], has_same_ids: bool = False
) -> list[str]:
    """Returns the changes of the prompts that are the user's, and warns of those that are rlzoo's.

    Args:
        state: the data module's state in the checkpoint.
        has_same_ids: whether the prompts still have their ids and order. Files that may have been
            edited then count as copies, since checkpoints have no digests of files.
    """
    if not changes or SAME_FILES not in state or not (state[SAME_FILES] or has_same_ids):
        return [*changes]
    if world()[0] == 0:
        log.warning(
            f"The checkpoint is from a different version of rlzoo, and {'; '.join(changes)}. "
            "Unless you have edited the data, the cause is a bug fix in rlzoo. Continuing with "
            "the new prompts."
        )
    return []
