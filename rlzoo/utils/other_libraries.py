"""Reads the table of TRL's and verl's settings, and gives advice on them for Python programs."""

import re
from collections.abc import Collection
from functools import cache
from pathlib import Path
from typing import Any

import yaml

# Matches the keys in a string of overrides.
KEY = re.compile(r"[\w.]+(?==)|^[\w.]+$")


@cache
def settings() -> dict[str, list[dict[str, Any]]]:
    """Returns the rows of other_libraries.yaml, grouped by heading."""
    text = Path(__file__).with_suffix(".yaml").read_text("utf-8")
    return yaml.safe_load(text)  # type: ignore[no-any-return]


@cache
def names_of(library: str) -> frozenset[str]:
    """Returns the names that the table lists for "trl" or "verl"."""
    rows = (row for group in settings().values() for row in group)
    return frozenset(name for row in rows for name in row.get(library, "").split())


def advice_for_program(name: str, arguments: Collection[str]) -> str | None:
    """Returns advice for a TRL setting that was passed to an algorithm.

    Returns None if the setting is unknown, or if no Python argument can be suggested for it.

    Args:
        arguments: the names of the arguments that the algorithm accepts.
    """
    rows = (row for group in settings().values() for row in group)
    has_name = (x for x in rows if name in f"{x.get('trl', '')} {x.get('trl_trainer', '')}".split())
    row = next(has_name, None)
    if row is None:
        return None
    if "to" not in row:
        return f"It is {row['note']}."
    setting = row.get("python") or python_setting(KEY.findall(row["to"])[0])
    if setting is None:
        return None
    if not setting.endswith("="):
        return f"Set {setting}."
    return f"Use {setting}." if setting.removesuffix("=") in arguments else None


def python_setting(key: str) -> str | None:
    """Returns how to pass an `algo` or `datamodule` key in Python; None for other keys."""
    match key.split("."):
        case ["algo", name, *_]:
            return f"{name}="
        case ["datamodule", name]:
            return f"RolloutDataModule({name}=...)"
    return None
