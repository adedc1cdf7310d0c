"""Gives a subclass of a built-in reward the settings that conf/reward gives its parent.

`reward=mine.Class` selects no file of the parent. Without these settings, a judge would have no
cache, and each rank's verifier would use all cores. A class with its own constructor gets none.
"""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

import yaml
from omegaconf import MISSING, DictConfig, OmegaConf

from rlzoo.config.placeholders import written_values
from rlzoo.config.settings import add_settings
from rlzoo.config.signatures import class_path, is_listed
from rlzoo.config.source_nodes import reward_keys
from rlzoo.config.subclasses import has_constructor
from rlzoo.errors import UserError
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.introspection import constructor_signature
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.targets import is_node, target_of


def add_reward_presets(cfg: DictConfig, stored: Mapping[str, Any] | None = None) -> None:
    """Adds the parent's settings to each reward that lacks them.

    Args:
        stored: the settings of an evaluation that is continued. Its rewards keep the constructor's
            defaults if they started with them.
    """
    for key, preset in inherited_presets(cfg):
        node = OmegaConf.select(cfg, key)
        before = value_at(stored or {}, key)
        if is_node(before) and before["_target_"] == node["_target_"]:
            preset = {name: x for name, x in preset.items() if name in before}
        add_settings(node, {name: x for name, x in preset.items() if name not in node})


def inherited_presets(cfg: DictConfig) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the dotted key of each reward that inherits settings, and those settings."""
    for key in ("reward", *reward_keys(cfg)):
        reward = OmegaConf.select(cfg, key, throw_on_resolution_failure=False)
        values = written_values(reward) if isinstance(reward, DictConfig) else {}
        nodes = {key: values}
        if isinstance(parts := values.get("parts"), Mapping):
            nodes |= {f"{key}.parts.{name}": part for name, part in parts.items()}
        for name, node in nodes.items():
            if is_node(node) and (preset := preset_of(node)):
                yield name, preset


def preset_of(node: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings of a class's ancestors that differ from its constructor's defaults."""
    try:
        target = None if is_listed(str(node["_target_"])) else target_of(node)
    except UserError:
        # The validation of all settings reports a class that cannot be imported.
        return {}
    if not isinstance(target, type) or has_constructor(target):
        return {}
    preset: dict[str, Any] = {}
    for base in reversed(target.__mro__):
        if class_path(base).startswith("rlzoo."):
            preset |= listed_parts().get(base.__name__, {})
    return {
        name: preset[name]
        for name, parameter in constructor_signature(target).parameters.items()
        if preset.get(name, MISSING) not in (MISSING, parameter.default)
    }


@cache
def listed_parts() -> dict[str, dict[str, Any]]:
    """Maps the name of each class or function in conf/reward to its node."""
    files = sorted((conf_dir() / "reward").glob("*.yaml"))
    rewards = (yaml.safe_load(file.read_text("utf-8")) for file in files)
    parts = (part for reward in rewards for part in reward.get("parts", {}).values())
    return {part["_target_"].rpartition(".")[2]: part for part in parts if is_node(part)}
