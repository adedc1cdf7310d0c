"""Settings of TRL and verl, and what does the same in rlzoo.

`python -m rlzoo.config.other_libraries` prints them as tables.
"""

import difflib
import re
from collections.abc import Collection, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from rlzoo.config.composition import UnknownKeys
from rlzoo.config.names import OPTIONAL_KEYS

VERL = (  # first parts of keys that rlzoo does not have
    "actor_rollout_ref.",
    "algorithm.",
    "async_training.",
    "critic.",
    "reward_model.",
    "custom_reward_function.",
    "reward.reward_",
    "reward.sandbox",
    "sandbox_fusion.",
    "data.custom_cls.",
    "trainer.v1.",
    "skip.",
)
KEY = re.compile(r"[\w.]+(?==)|^[\w.]+$")  # in an override
MIN_SIMILARITY = 0.9  # of a misspelt name; TRL has pairs such as num_generations(_eval)


@cache
def settings() -> dict[str, list[dict[str, Any]]]:
    """The rows of other_libraries.yaml, by heading."""
    text = Path(__file__).with_suffix(".yaml").read_text("utf-8")
    return yaml.safe_load(text)  # type: ignore[no-any-return]


@cache
def names() -> dict[str, dict[str, Any]]:
    """The row of each setting of TRL and verl."""
    rows = [row for group in settings().values() for row in group]
    return {
        name: row for row in rows for key in ("trl", "verl") for name in row.get(key, "").split()
    }


def explain(error: UnknownKeys) -> str:
    """The message of an error, with our names for the settings of TRL and verl."""
    if not error.keys:  # of a command that does not train
        return str(error)
    lines = []
    for override, message in error.messages.items():
        key, _, value = override.lstrip("~+").partition("=")
        lines.append(translate(key, value, error.keys, "Did you mean" not in message) or message)
    return "\n".join(lines)


def translate(key: str, value: str, keys: Collection[str], or_similar: bool = False) -> str | None:
    """Names the setting for one of TRL or verl, with its value; None if it is of neither.

    Args:
        keys: those of the run's configuration. Some settings need another choice of their group.
        or_similar: whether `key` may be misspelt.
    """
    name = key.removeprefix("actor_rollout_ref.")
    if name not in names() and "." not in name and name not in OPTIONAL_KEYS:
        # It may be the last part of a key of verl, or misspelt.
        full = [other for other in names() if other.endswith(f".{name}")]
        close = difflib.get_close_matches(name, names(), 1, MIN_SIMILARITY) if or_similar else []
        name = key = [*full, *close, key][0]
    row = names().get(name)
    if row is None:
        is_verl = key.startswith(VERL)
        return f"`{key}`, a setting of verl, has no equivalent here." if is_verl else None
    note = row.get("note", "")
    if "to" not in row:
        return f"`{key}` is {note}."
    override = translated(row, value)
    setting = ", ".join(f"`{full_key(x, keys)}`" for x in KEY.findall(override or row["to"]))
    note = f" ({note or equivalents(row)})" if note or override is None else ""
    if override is None:
        return f"`{key}` is {setting} here{note}."
    override = re.sub(KEY, lambda match: full_key(match[0], keys), override)
    return f"`{key}` is {setting} here: {override}{note}"


def translated(row: dict[str, Any], value: str) -> str | None:
    """The overrides that have the effect of a value; None if it has none that is certain."""
    chosen = row.get("values", {}).get(value.strip("'\"").lower())
    if chosen is not None:
        return str(chosen) if "=" in str(chosen) else f"{row['to'].partition('=')[0]}={chosen}"
    return row["to"].replace("VALUE", value) if "=" in row["to"] else None


def full_key(key: str, keys: Collection[str]) -> str:
    """The key of this configuration, such as engine.vllm.max_num_seqs of `engine=auto`."""
    group, _, last = key.partition(".")
    nested = (k for k in keys if k.startswith(f"{group}.") and k.endswith(f".{last}"))
    return key if key in keys or not last else next(nested, key)


def equivalents(row: dict[str, Any]) -> str:
    """What the values of a setting are called here, where the names differ."""
    pairs = row.get("values", {}).items()
    return ", ".join(f"`{here}` for `{there}`" for there, here in pairs if str(here) != there)


def advice_for_program(name: str, arguments: Collection[str]) -> str | None:
    """What a program sets for a setting of TRL that it gave to an algorithm; None if unknown.

    Args:
        arguments: those that the algorithm takes.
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
    """The argument for a key of the algorithm or the data module; None for other keys."""
    match key.split("."):
        case ["algo", name, *_]:
            return f"{name}="
        case ["datamodule", name]:
            return f"RolloutDataModule({name}=...)"
    return None


def tables() -> Iterator[str]:
    """The lines of a table for each heading, as docs/reference/translations.md has them."""
    for heading, rows in settings().items():
        yield from (f"## {heading}", "", "| TRL | verl | rlzoo | note |", "|---|---|---|---|")
        for row in rows:
            trl = row.get("trl", "").split()
            verl = row.get("verl", "").split()
            keys = KEY.findall(row.get("to", ""))
            cells = [", ".join(f"`{name}`" for name in column) for column in (trl, verl, keys)]
            note = "; ".join(filter(None, (equivalents(row), row.get("note"))))
            yield f"| {' | '.join([*cells, note])} |"
        yield ""


if __name__ == "__main__":
    print("\n".join(tables()).rstrip())
