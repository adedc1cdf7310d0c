"""Rewrites command-line settings for the data sets of a mixture into valid Hydra overrides."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from rlzoo.config.texts import text
from rlzoo.types.sources import Arguments, arguments_of, named_sources, source_keys
from rlzoo.utils.plain_values import ESCAPED, leaves

# The key under which a mixture's data set stores the names chosen with `data=NAME`, `reward=NAME`
# and `template=NAME`. If the reward's name were stored directly under `reward`, a setting such as
# `reward.truncated=drop` would overwrite it.
CHOICES = "choices"
SOURCES = re.compile(r"(data(?==[\[{])|\+*data\.sources(\.(?P<key>[\w-]+))?)=.*", re.DOTALL)
SETTING = re.compile(r"\+*(data\.sources\.[\w-]+)\.([\w.-]+)=(.*)", re.DOTALL)


def expand_source_overrides(overrides: Sequence[str]) -> list[str]:
    """Rewrites `data=[A,B]` and `data.sources.NAME.KEY=VALUE` as overrides for Hydra.

    The new overrides add keys to the config of `data=mixture`.

    `rlzoo.config.sources` later turns these keys into nodes.
    """
    expanded = [as_new_key(line) for override in overrides for line in source_lines(override)]
    has_sources = any(line.startswith("++data.sources.") for line in expanded)
    has_data = any(re.match(r"\+?data=", line) for line in expanded)
    return ["data=mixture", *expanded] if has_sources and not has_data else expanded


def source_lines(override: str) -> list[str]:
    """Splits an override for a mixture's data sets into one override per setting.

    Any other override is kept unchanged.
    """
    match = SOURCES.fullmatch(override)
    value = match and parsed_value(override)
    if not match or value is None or (match[1] == "data" and not are_sources(value)):
        return [override]
    if match["key"]:
        return [*setting_lines(match["key"], arguments_of(value))]
    lines = ["data=mixture"] if match[1] == "data" else []
    sources = named_sources(value if isinstance(value, dict | list) else [value])
    for name, key in source_keys(sources).items():
        lines += setting_lines(key, {"name": name.replace("${", ESCAPED)} | sources[name])
    return lines


def setting_lines(key: str, arguments: Arguments) -> Iterator[str]:
    for setting, value in leaves(arguments):
        yield f"data.sources.{key}.{setting}={text(value)}"


def parsed_value(override: str) -> Any:
    """Returns the parsed value of an override, or None for a sweep or a syntax error.

    Hydra reports the syntax error later.
    """
    try:
        parsed = OverridesParser.create().parse_override(override)
    except HydraException:
        return None
    return None if parsed.is_sweep_override() else parsed.value()


def are_sources(data: Any) -> bool:
    """Returns whether the `data` setting describes a mixture rather than a single data set."""
    if not isinstance(data, Mapping):
        return isinstance(data, list)
    return bool(data) and all(
        isinstance(item, Mapping) and not item.keys().isdisjoint({"data", "path"})
        for item in data.values()
    )


def as_new_key(override: str) -> str:
    match = SETTING.fullmatch(override)
    if match is None:
        return override
    source, setting, value = match.groups()
    is_choice = setting in ("data", "reward", "template") and not value.startswith("{")
    return (
        f"++{source}.{CHOICES}.{setting}={value}" if is_choice else f"++{source}.{setting}={value}"
    )


def with_sources_listed(settings: dict[str, Any]) -> dict[str, Any]:
    """Converts the data sets in a YAML file from a name-keyed mapping to a list.

    In a list, a data set's name can be any string.
    """
    data: Any = settings.get("data")
    others = dict(settings)
    if isinstance(data, Mapping) and isinstance(data.get("sources"), Mapping | list):
        others["data"] = {name: value for name, value in data.items() if name != "sources"}
        data = data["sources"]
    elif are_sources(data):
        others["data"] = {}
    else:
        return settings
    listed = [{"name": name} | arguments for name, arguments in named_sources(data).items()]
    return others | {"data": others["data"] | {"sources": listed}}
