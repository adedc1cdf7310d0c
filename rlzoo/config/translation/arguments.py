"""Reads the settings of a command line in the syntax of TRL (`--key value`) or verl (Hydra)."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from rlzoo.config.config_file import read_settings

ASSIGNMENT = re.compile(r"(?P<prefix>[+~]*)(?P<key>\w[\w./@]*)=(?P<value>.*)", re.DOTALL)
FLAG = re.compile(r"--(?P<key>[\w-]+)(=(?P<value>.*))?", re.DOTALL)
# A reference to another setting, with or without a fallback.
REFERENCE = re.compile(r"\$\{(oc\.select:)?(?P<key>[\w.]+)(,.*)?\}")
# A mapping under one of these keys is the value of one setting.
MAPPINGS = ("_kwargs", "accelerator_config", "batching_config", "deepspeed", "parallelism_config")
# verl's groups whose names end like those of `MAPPINGS`.
GROUPS = ("val_kwargs", "reward_kwargs", "engine_kwargs", "ray_kwargs")
# These only change how Hydra composes or prints a configuration.
HYDRA_KEYS = ("hydra.", "cfg", "resolve", "multirun")


def read_arguments(arguments: Sequence[str]) -> tuple[dict[str, Any], dict[str, str]]:
    """Returns the settings of a command line and of its `--config` files, by dotted key.

    Words that belong to no setting, such as the name of a script, are skipped.

    Returns:
        The value of each setting, and the original text of those that are written as overrides.
    """
    from_files: dict[str, Any] = {}
    values: dict[str, Any] = {}
    texts = {}
    for first, *words in split_settings(arguments):
        if assignment := ASSIGNMENT.fullmatch(first):
            values[assignment["key"]] = parse_value(assignment["value"])
            texts[assignment["key"]] = first
        elif flag := FLAG.fullmatch(first):
            key = flag["key"].replace("-", "_")
            words = words if flag["value"] is None else [flag["value"]]
            if key == "config" and words:
                from_files |= flatten(read_settings(Path(words[0])))
            else:
                values[key] = flag_value(words)
        elif first.startswith("~"):
            values[first[1:]] = None
            texts[first[1:]] = first
    values = resolve_references(from_files | values)
    is_kept = {key: key in texts or not key.startswith(HYDRA_KEYS) for key in values}
    return {key: value for key, value in values.items() if is_kept[key]}, texts


def split_settings(arguments: Sequence[str]) -> list[list[str]]:
    """Groups each flag with the words that follow it. Any other argument is a group of one."""
    groups: list[list[str]] = []
    for word in arguments:
        is_value = not (FLAG.fullmatch(word) or ASSIGNMENT.fullmatch(word) or word.endswith(".py"))
        if is_value and groups and groups[-1][0].startswith("--"):
            groups[-1].append(word)
        else:
            groups.append([word])
    return groups


def flag_value(words: Sequence[str]) -> Any:
    """Returns True for a flag without words, one value for one word, and otherwise a list."""
    if len(words) > 1:
        return [parse_value(word.removesuffix(",")) for word in words]
    return parse_value(words[0]) if words else True


def parse_value(text: str) -> Any:
    """Parses a value as JSON or in Hydra's grammar. Any other text is a string."""
    if text == "None":
        return None
    with suppress(ValueError):
        return json.loads(text)
    with suppress(HydraException):
        override = OverridesParser.create().parse_override(f"key={text}")
        if not override.is_sweep_override():
            return override.value()
    return text


def flatten(node: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the dotted key and the value of each setting in a YAML file."""
    for name, value in node.items():
        key = f"{prefix}{name}"
        is_one_value = key.endswith(MAPPINGS) and not key.endswith(GROUPS)
        if isinstance(value, Mapping) and value and not is_one_value:
            yield from flatten(value, f"{key}.")
        else:
            yield key, value


def resolve_references(values: Mapping[str, Any]) -> dict[str, Any]:
    """Replaces each reference to another setting with that setting's value.

    verl's own files refer to settings that a recipe may leave at their defaults. A setting with
    such a reference has its default too, so it is left out.
    """
    resolved = {}
    for key, value in values.items():
        reference = REFERENCE.fullmatch(value) if isinstance(value, str) else None
        if reference is None:
            resolved[key] = value
        elif reference["key"] in values:
            resolved[key] = values[reference["key"]]
        elif not (reference[1] or reference["key"].startswith(".")):
            resolved[key] = value
    return resolved
