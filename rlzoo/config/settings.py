"""The settings of a run as the assembly gets them: a tree in which a value may refer to another,
so that it follows when the assembly fits the other to the model or the data."""

import copy
from collections.abc import Mapping
from typing import Any, TypeAlias

from omegaconf import DictConfig, OmegaConf, open_dict

Settings: TypeAlias = DictConfig


def add_settings(node: Settings, values: Mapping[str, Any]) -> None:
    """Sets keys of a node, also those that it does not have yet."""
    with open_dict(node):
        node.update(values)


def remove_setting(node: Settings, name: str) -> None:
    with open_dict(node):
        node.pop(name, None)


def freeze(cfg: Settings) -> None:
    """Makes a configuration read-only, with values in place of references: Hydra would write into
    the nodes that another one refers to."""
    OmegaConf.resolve(cfg)
    OmegaConf.set_readonly(cfg, True)


def editable_copy(cfg: Settings) -> Settings:
    editable = copy.deepcopy(cfg)
    OmegaConf.set_readonly(editable, False)
    return editable


def to_yaml(settings: Mapping[str, Any]) -> str:
    """The text of a file for `--config`. Unlike PyYAML, it quotes text such as "1e5"."""
    return OmegaConf.to_yaml(settings)
