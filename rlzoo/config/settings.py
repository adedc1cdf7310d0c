"""The type of a run's settings, and helpers that edit and freeze them.

The settings are a tree in which a value may refer to another. So when one value is fitted to the
model or the data, the values that refer to it change too.
"""

import copy
from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict

from rlzoo.migration import SCHEMA, SCHEMA_KEY

Settings = DictConfig


def add_settings(node: Settings, values: Mapping[str, Any]) -> None:
    """Sets keys of a node, including keys that it does not have yet."""
    with open_dict(node):
        node.update(values)


def set_setting(cfg: Settings, key: str, value: Any) -> None:
    """Sets an existing dotted key."""
    OmegaConf.update(cfg, key, value)


def remove_setting(node: Settings, name: str) -> None:
    with open_dict(node):
        node.pop(name, None)


def freeze(cfg: Settings) -> None:
    """Resolves all references in a configuration, and makes it read-only.

    With unresolved references, Hydra would write into the nodes that they refer to.
    """
    OmegaConf.resolve(cfg)
    OmegaConf.set_readonly(cfg, True)


def editable_copy(cfg: Settings) -> Settings:
    editable = copy.deepcopy(cfg)
    OmegaConf.set_readonly(editable, False)
    return editable


def to_yaml(settings: dict[str, Any]) -> str:
    """Returns settings as YAML for `--config`, followed by the number of their format.

    Unlike PyYAML, it quotes strings such as "1e5".
    """
    return OmegaConf.to_yaml({**settings, SCHEMA_KEY: SCHEMA})
