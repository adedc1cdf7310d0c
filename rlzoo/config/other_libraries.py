"""Translates the settings of TRL and verl to their rlzoo equivalents."""

import difflib
import re
from collections.abc import Collection, Iterator
from functools import cache
from typing import Any

from rlzoo.config.composition import UnknownKeys
from rlzoo.config.names import AMBIGUOUS, OPTIONAL_KEYS
from rlzoo.utils.other_libraries import KEY, settings

# These prefixes identify verl's config keys. No rlzoo key starts with one of them.
VERL = (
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
    "distillation.",
    "ray_kwargs.",
)
# A name counts as a misspelling if its similarity to a known name is at least this high. The
# threshold is high because TRL has similar names, such as num_generations and num_generations_eval.
MIN_SIMILARITY = 0.9


@cache
def names() -> dict[str, dict[str, Any]]:
    """Maps the name of each TRL or verl setting to its row in other_libraries.yaml."""
    rows = [row for group in settings().values() for row in group]
    return {
        name: row for row in rows for key in ("trl", "verl") for name in row.get(key, "").split()
    }


def explain(error: UnknownKeys) -> str:
    """Returns the message for unknown keys, with rlzoo's equivalents for TRL and verl settings."""
    # `error.keys`, the list of valid keys, is filled only for the `train` config and for Python
    # calls. For other configs, do not translate TRL's and verl's names.
    if not error.keys:
        return str(error)
    advice = "\n".join(advice_lines(error, error.keys))
    # If the advice selects an engine, the nested keys of engine=auto no longer apply.
    if re.search(r": engine=\w", advice):
        keys = [key for key in error.keys if not key.startswith("engine.")]
        return "\n".join(advice_lines(error, keys))
    return advice


def advice_lines(error: UnknownKeys, keys: Collection[str]) -> Iterator[str]:
    for override, message in error.messages.items():
        key, _, value = override.lstrip("~+").partition("=")
        if AMBIGUOUS in message:
            yield message
        else:
            yield translate(key, value, keys, "Did you mean" not in message) or message


def translate(key: str, value: str, keys: Collection[str], or_similar: bool = False) -> str | None:
    """Returns a message with the rlzoo equivalent of a TRL or verl setting and its value.

    Returns None if `key` belongs to neither library.

    Args:
        keys: the keys of the run's configuration. Some settings exist only with another option of
            their config group.
        or_similar: whether to also match `key` as a misspelling of a known name.
    """
    name = key.removeprefix("actor_rollout_ref.")
    if name not in names() and "." not in name and name not in OPTIONAL_KEYS:
        # The name may be the last component of a verl key, or it may be misspelt. A single word,
        # such as `metric`, is too common to be taken for verl's.
        full = [other for other in names() if other.endswith(f".{name}") and "_" in name]
        close = difflib.get_close_matches(name, names(), 1, MIN_SIMILARITY) if or_similar else []
        name = key = [*full, *close, key][0]
    row = names().get(name)
    if row is None:
        is_verl = key.startswith(VERL)
        return f"`{key}` is a verl setting with no equivalent in rlzoo." if is_verl else None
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
    """Translates a TRL or verl setting's value to rlzoo overrides; returns None if unsure."""
    chosen = row.get("values", {}).get(value.strip("'\"").lower())
    if chosen is not None:
        has_key = "=" in str(chosen).split()[0]
        return str(chosen) if has_key else f"{row['to'].partition('=')[0]}={chosen}"
    return row["to"].replace("VALUE", value) if "=" in row["to"] else None


def full_key(key: str, keys: Collection[str]) -> str:
    """Returns the full dotted form of `key`, which may be nested more deeply in this config.

    An example is engine.vllm.max_num_seqs with `engine=auto`.
    """
    group, _, last = key.partition(".")
    nested = (k for k in keys if k.startswith(f"{group}.") and k.endswith(f".{last}"))
    return key if key in keys or not last else next(nested, key)


def equivalents(row: dict[str, Any]) -> str:
    """Lists the values of a setting that rlzoo names differently from TRL or verl."""
    pairs = row.get("values", {}).items()
    return ", ".join(f"`{here}` for `{there}`" for there, here in pairs if str(here) != there)
