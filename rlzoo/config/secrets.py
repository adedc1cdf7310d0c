"""Converts settings to the form in which they are stored, which has no secrets (docs/trust.md).

A value that comes from `${oc.env:...}` is stored as that reference, unless it is one of rlzoo's own
settings, such as a path or a size. The passwords of URLs are masked.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from omegaconf import OmegaConf

from rlzoo.config.names import PART, to_container
from rlzoo.config.settings import Settings
from rlzoo.config.texts import TEXT_KEYS
from rlzoo.errors import UserError
from rlzoo.logs.shared_settings import PASSED_ON, top_level_keys
from rlzoo.redaction import (
    REFERENCE,
    hide_variables,
    is_masked,
    is_withheld,
    without_passwords,
)
from rlzoo.utils.plain_values import unescape
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.targets import is_node, is_users_target, target_of

# The names and list indices that lead to a setting.
Position = tuple[Any, ...]

# The path or the query of an address may have a token.
ADDRESSES = ("address", "addresses", "tracking_uri")
# The key under which `rlzoo evaluate` has the settings that the user repeats.
STORED = "stored"
OTHER_SETTING = re.compile(r"\$\{(?:oc\.select:)?(\.*)([\w.]+)(?:,[^${}]*)?\}")
VARIABLE = re.compile(r"\$\{oc\.env:\s*(\w+)")


def storable(cfg: Settings) -> dict[str, Any]:
    """Returns settings as plain values that may be stored, and that `--config` accepts.

    `cfg` must still have its `${...}` references, so call this before `freeze`.
    """
    return masked(with_references(cfg))


def masked(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Masks the passwords of URLs in all settings except prompt texts."""
    return {
        name: {**masked(value), **prompt_texts(name, value)}
        if isinstance(value, Mapping)
        else without_passwords(value)
        for name, value in settings.items()
    }


def prompt_texts(name: str, node: Mapping[str, Any]) -> dict[str, Any]:
    return {key: node[key] for key in TEXT_KEYS if key in node} if name == "template" else {}


def with_references(cfg: Settings) -> dict[str, Any]:
    """Resolves settings, except for the secret ones that come from environment variables."""
    written = written_settings(cfg)
    resolved = OmegaConf.to_container(cfg, resolve=True)

    def convert(position: Position) -> Any:
        text, value = item_at(written, position), item_at(resolved, position)
        if isinstance(text, dict):
            return {name: convert((*position, name)) for name in text}
        if isinstance(text, list):
            return [convert((*position, index)) for index in range(len(text))]
        if not isinstance(text, str) or "${" not in text:
            return value
        if isinstance(value, dict | list) and (match := OTHER_SETTING.fullmatch(text)):
            source = find_source(written, position, match)
            return value if source is None else convert(source)

        def inline(match: re.Match[str]) -> str:
            source = find_source(written, position, match)
            return match[0] if source is None else str(convert(source))

        text = OTHER_SETTING.sub(inline, text)
        return text if REFERENCE in text and is_secret(written, position) else value

    return dict(convert(()))


def written_settings(cfg: Settings) -> dict[str, Any]:
    """Returns unresolved settings, with the references that `protect_secrets` has recorded."""
    settings: dict[str, Any] = with_values(to_container(cfg, resolve=False), recorded_texts(cfg))
    return settings


def recorded_texts(cfg: Settings) -> dict[str, str]:
    # OmegaConf's cache is copied with a configuration, but is not among its settings.
    texts: dict[str, str] = OmegaConf.get_cache(cfg).setdefault("secret references", {})
    return texts


def item_at(settings: Any, position: Position) -> Any:
    for name in position:
        settings = settings[name]
    return settings


def find_source(
    written: Any, position: Position, match: re.Match[str], follows: bool = True
) -> Position | None:
    """Returns the setting that a reference at `position` names, or None if there is none."""
    dots, key = match.groups()
    source = position[: -len(dots)] if dots else ()
    for name in key.split("."):
        node = item_at(written, source)
        # The key may lead through a node that is itself a reference, such as `algo.policy`.
        if follows and isinstance(node, str) and (inner := OTHER_SETTING.fullmatch(node)):
            source = find_source(written, source, inner, follows=False) or source
            node = item_at(written, source)
        if isinstance(node, list) and name.isdecimal() and int(name) < len(node):
            source = (*source, int(name))
        elif isinstance(node, dict) and name in node:
            source = (*source, name)
        else:
            return None
    return source


def is_secret(settings: Mapping[str, Any], position: Position) -> bool:
    """Returns whether a setting is stored as a reference if it comes from the environment."""
    if position[-1] == "_target_":
        return False
    if position[0] == STORED or position[0] not in top_level_keys():
        return True
    for depth in reversed(range(1, len(position))):
        node, name = item_at(settings, position[:depth]), position[depth]
        if name in (*ADDRESSES, *PASSED_ON):
            return True
        if is_node(node):
            return is_users_argument(node, name)
    return False


def is_users_argument(node: Mapping[str, Any], name: str) -> bool:
    """Returns whether an argument belongs to a user's component, and not to its rlzoo parent."""
    if name in PART or not is_users_target(node["_target_"]):
        return False
    try:
        ancestors = getattr(target_of(node), "__mro__", ())
    except UserError:
        return True
    return not any(
        name in call_signature(base.__init__).parameters
        for base in ancestors
        if base.__module__.startswith("rlzoo.")
    )


def positions(value: Any, position: Position = ()) -> Iterator[tuple[Position, Any]]:
    """Yields each value in nested mappings and lists, after its position."""
    if isinstance(value, Mapping | list):
        for name, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from positions(item, (*position, name))
    else:
        yield position, value


def dotted(position: Position) -> str:
    return ".".join(map(str, position))


def is_prompt_text(position: Position) -> bool:
    return position[-2:-1] == ("template",) and position[-1] in TEXT_KEYS


def withheld_values(settings: Mapping[str, Any], start: Position = ()) -> dict[str, str]:
    """Maps the dotted key of each secret in stored settings to what was stored in its place."""
    return {
        dotted(position): unescape(value)
        for position, value in positions(settings, start)
        if is_withheld(value) and not is_prompt_text(position)
    }


def with_values(settings: Any, values: Mapping[str, Any], position: Position = ()) -> Any:
    """Returns a copy of settings with other values at those of the dotted keys that exist."""
    if dotted(position) in values:
        return values[dotted(position)]
    if isinstance(settings, Mapping):
        return {x: with_values(item, values, (*position, x)) for x, item in settings.items()}
    if isinstance(settings, list):
        return [with_values(item, values, (*position, i)) for i, item in enumerate(settings)]
    return settings


def protect_secrets(cfg: Settings) -> None:
    """Keeps the values of secret settings out of all later messages; see `rlzoo.redaction`.

    It also records their references, which are lost when a value is converted to its type.

    Raises:
        UserError: a URL has the mask that a run stores in place of its password.
    """
    written = written_settings(cfg)
    secret, stored = set[str](), set[str]()
    for position, value in positions(written):
        names = variables_of(written, position)
        if names and is_secret(written, position):
            recorded_texts(cfg)[dotted(position)] = value
            secret.update(names)
        else:
            stored.update(names)
        if is_masked(str(value)) and not is_prompt_text(position):
            raise UserError(
                f"{dotted(position)}={value} has no password, because runs don't store the"
                f" passwords of URLs. Set {dotted(position)} to the complete URL."
            )
    hide_variables(secret - stored)


def variables_of(written: Any, position: Position, visited: tuple[Position, ...] = ()) -> list[str]:
    """Returns the environment variables that a value reads, also through other values."""
    text = item_at(written, position)
    if not isinstance(text, str) or position in visited:
        return []
    names = VARIABLE.findall(text)
    for match in OTHER_SETTING.finditer(text):
        if source := find_source(written, position, match):
            names += variables_of(written, source, (*visited, position))
    return names
