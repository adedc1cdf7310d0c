"""Saves the validation and test rows that a program passes in memory, in place of a path."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rlzoo.errors import UserError

SPLIT_PATHS = ("val_path", "test_path")


def take_split_rows(settings: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the settings that a config can store, and those that hold the rows of a split."""
    rows = {
        name: value
        for name, value in settings.items()
        if name.rpartition(".")[2] in SPLIT_PATHS and holds_rows(value)
    }
    return {name: value for name, value in settings.items() if name not in rows}, rows


def is_table(value: Any) -> bool:
    """Returns whether a value is a Dataset or a DataFrame."""
    return hasattr(value, "column_names") or hasattr(value, "columns")


def holds_rows(value: Any) -> bool:
    """Returns whether a value has rows. A list of strings counts as paths."""
    if isinstance(value, list | tuple):
        return any(isinstance(item, Mapping) or holds_rows(item) for item in value)
    return is_table(value)


def save_split_rows(rows: Mapping[str, Any], folder: Path, may_repeat: bool) -> dict[str, Any]:
    """Saves the rows from `take_split_rows`, and returns the same settings with their paths.

    Args:
        may_repeat: whether identical rows count as separate prompts. See `save_rows`.
    """
    return {name: saved_paths(name, value, folder, may_repeat) for name, value in rows.items()}


def saved_paths(name: str, value: Any, folder: Path, may_repeat: bool) -> Any:
    # Imported lazily: this module loads pyarrow.
    from rlzoo.data.saved_rows import save_rows

    if not holds_rows(value):
        return value
    # A mixture accepts a list with one table or path for each source.
    if isinstance(value, list | tuple) and any(map(is_table, value)):
        return [saved_paths(name, item, folder, may_repeat) for item in value]
    try:
        path = save_rows(value, folder / name.rpartition(".")[2], may_repeat, is_held_out=True)
    except UserError as error:
        raise UserError(str(error).replace("data=", f"{name}=", 1)) from None
    return str(path)
