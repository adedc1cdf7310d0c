"""Registers a Hydra config node for each algorithm class, with its constructor's defaults.

A file in conf/algo lists its class's import path under `defaults`, and contains only the values
that differ from the constructor's. A variant such as dapo.yaml lists another file instead.
conf/algorithms.yaml lists the arguments that a run builds, or derives from other settings.
"""

import re
from functools import cache
from pathlib import Path
from typing import Any

import yaml
from hydra.core.config_store import ConfigStore

from rlzoo.config.class_source import lineage, literal_defaults, source_arguments
from rlzoo.config.default_values import as_defaults
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.targets import ancestors

BASE = "rlzoo.algos.PolicyAlgorithm"
# The name of a node in Hydra's ConfigStore: the settings that all algorithms share, without the
# clip ranges. conf/algo/shared.yaml includes this node.
UNCLIPPED = f"{BASE}.unclipped"
CLIPS = ("clip_low", "clip_high", "dual_clip")
# These constructor arguments get no key under `algo`. They are either set elsewhere in the config,
# or taken from the run's tokenizer and reward.
NOT_KEYS = ("lr", "lora", "quantization", "pad_token_id", "right_reward", "overlong_filter")


@cache
def class_files() -> dict[str, str]:
    """Maps each algorithm class's import path to the name of its file in conf/algo."""
    return {
        path: file.stem
        for file in sorted((conf_dir() / "algo").glob("*.yaml"))
        for path in re.findall(r"(?m)^  - (rlzoo\.[\w.]+\.[A-Z]\w+)$", file.read_text("utf-8"))
    }


def nearest_class(algorithm: str | type) -> str:
    """Returns the import path of the nearest class in the MRO that has a file in conf/algo.

    Args:
        algorithm: a class, or its import path.
    """
    paths = {path.rpartition(".")[2]: path for path in class_files()}
    return next((paths[name] for name in ancestors(algorithm) if name in paths), BASE)


def derived_file() -> Path:
    return conf_dir() / "algorithms.yaml"


@cache
def derived_arguments() -> dict[str, dict[str, Any]]:
    """Reads conf/algorithms.yaml, which lists the arguments that rlzoo builds or derives.

    The result is keyed by the name of the algorithm class.
    """
    arguments: dict[str, dict[str, Any]] = yaml.safe_load(derived_file().read_text("utf-8"))
    return arguments


def class_node(path: str) -> dict[str, Any]:
    """Returns the default `algo` config node for one of rlzoo's algorithm classes."""
    values = literal_defaults(path)
    for cls in reversed([*lineage(path)]):
        values |= derived_arguments().get(cls.name, {})
    keys = [name for name in source_arguments(path) if name in values and name not in NOT_KEYS]
    return {"_target_": path} | {key: values[key] for key in keys}


def store_nodes() -> None:
    """Registers every algorithm's node in Hydra's config group `algo`.

    Hydra copies its whole ConfigStore each time it composes a config. To keep the store small, a
    node includes the shared settings through its defaults list instead of repeating them. A class
    that lacks some of them or has another optimizer, such as `SFT`, gets a complete node.
    """
    shared = {key: x for key, x in class_node(BASE).items() if key not in ("_target_", *CLIPS)}
    store_node(UNCLIPPED, shared, includes=[])
    for path in class_files():
        node = class_node(path)
        if node.keys() >= shared.keys() and node["optimizer"] == shared["optimizer"]:
            own = {key: x for key, x in node.items() if (key, x) not in shared.items()}
            store_node(path, own, includes=[UNCLIPPED])
        else:
            store_node(path, node, includes=[])


def store_node(name: str, values: dict[str, Any], includes: list[str]) -> None:
    node = as_defaults(values) | {"defaults": [*includes, "_self_"]}
    ConfigStore.instance().store(name, node, group="algo", provider="rlzoo")
