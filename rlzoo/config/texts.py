r"""Escapes prompt texts that contain `${`, such as the LaTeX `${1 \over 2}$`.

OmegaConf reads `${` as the start of a reference. Its own escape, `\${`, is lost the first time that
a configuration is resolved, and a run resolves it several times. So the configuration stores an
invisible character between `$` and `{`, and the class that reads the text removes it.
"""

import os
import re
from collections.abc import Collection, Mapping
from typing import Any

from hydra.core.override_parser.types import Override, Quote, QuotedString
from omegaconf import DictConfig, OmegaConf

from rlzoo.utils.plain_values import ESCAPED, leaves

# A setting holds prompt text if its dotted key ends in one of these names.
TEXT_KEYS = ("system", "user_prefix", "user_suffix", "stop")
OPENING = re.compile(r"\\\$\{|\$\{(?:(?P<resolver>[\w.]+):|\.*(?P<key>\w+)[\w.]*\})?")


def escape(key: str, value: Any, roots: Collection[str]) -> Any:
    """Escapes each `${` in a prompt text, unless it starts a reference to a setting or resolver.

    Args:
        roots: the top-level names that the key of a setting can start with.
    """

    def replace(opening: re.Match[str]) -> str:
        name = opening["key"] or ""
        # `${.key}` is a relative reference, but `${.5}` is not.
        is_relative = opening[0].startswith("${.") and name.isidentifier()
        if name in roots or is_relative or OmegaConf.has_resolver(opening["resolver"]):
            return opening[0]
        return ESCAPED + opening[0].partition("{")[2]

    if key.rpartition(".")[2] not in TEXT_KEYS:
        return value
    if isinstance(value, list):
        return [escape(key, item, roots) for item in value]
    return OPENING.sub(replace, value) if isinstance(value, str) else value


def escape_config(cfg: DictConfig, roots: Collection[str]) -> None:
    """Escapes the literal `${` in prompt texts that were loaded from config group files."""
    for key, value in leaves(OmegaConf.to_container(cfg, resolve=False)):
        escaped = escape(key, value, roots)
        if escaped != value and key.rpartition(".")[2] in TEXT_KEYS:
            OmegaConf.update(cfg, key, escaped, merge=False)


def text(value: Any) -> str:
    """Formats a value in Hydra's override grammar."""

    def quoted(item: Any) -> Any:
        if isinstance(item, Mapping):
            return {name: quoted(inner) for name, inner in item.items()}
        if isinstance(item, list | tuple):
            return [quoted(inner) for inner in item]
        if isinstance(item, str | os.PathLike):
            return QuotedString(os.fspath(item), Quote.single)
        return item

    return Override._get_value_element_as_str(quoted(value))
