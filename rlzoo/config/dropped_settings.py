"""Finds the settings of a recipe that a run loses by choosing a class.

`sampler=mine.Class` and `algo=mine.Class` replace the recipe's file of that config group, as any
choice does in Hydra. A comparison with the recipe would then differ in more than the class.
"""

import logging
from collections.abc import Collection, Mapping
from typing import Any

from omegaconf import DictConfig

from rlzoo.config.algorithm_nodes import class_node, nearest_class
from rlzoo.config.composition import compose_in_program
from rlzoo.config.names import to_container
from rlzoo.config.origins import is_set_by_user, user_settings
from rlzoo.config.texts import text
from rlzoo.errors import UserError
from rlzoo.records import local
from rlzoo.utils.introspection import (
    constructor_arguments,
    constructor_signature,
    defaulted_arguments,
)
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.targets import is_kind, target_of

log = logging.getLogger(__name__)


def warn_of_dropped_settings(cfg: DictConfig) -> None:
    """Warns if the class of the algorithm or sampler drops settings of `experiment=`."""
    user_keys = user_settings(cfg)
    recipe = user_keys.get("experiment")
    groups = [group for group in ("algo", "sampler") if is_set_by_user(cfg, f"{group}._target_")]
    if not recipe or not groups:
        return
    try:
        original = to_container(compose_in_program([recipe], "train"), resolve=False)
    except UserError:
        # A user's recipe may need more of the command, such as `--config-dir` or a group's choice.
        return
    for group in groups:
        node = to_container(cfg[group], resolve=False)
        if not original.get(group):
            continue
        if dropped := dropped_settings(group, original[group], node, user_keys):
            settings = " ".join(f"{group}.{key}={text(x)}" for key, x in dropped.items())
            path = node["_target_"]
            log.warning(
                f"{group}={local.name_in_program(path) or path} drops these settings of"
                f" {recipe}: {settings}. {advice(group, original[group], node)}"
            )


def dropped_settings(
    group: str, recipe: Mapping[str, Any], node: Mapping[str, Any], user_keys: Collection[str]
) -> dict[str, Any]:
    """Returns the values that the recipe sets, the run lacks, and the user has not replaced."""
    defaults = default_values(group, recipe)
    actual = default_values(group, node) | dict(leaves(node))
    given = {key.removeprefix(f"{group}.") for key in user_keys if key.startswith(f"{group}.")}
    # If the user passed an object, the `_target_` is a wrapper that holds it in `instance`.
    if (instance := getattr(target_of(node), "instance", None)) is not None:
        actual |= constructor_arguments(instance)
        given |= constructor_arguments(instance).keys() - defaulted_arguments(instance)
    return {
        key: value
        for key, value in leaves(recipe)
        if key != "_target_" and given.isdisjoint({key, key.partition(".")[0]})
        if (key, value) not in defaults.items() and (key, value) not in actual.items()
        # A reference takes its value from another setting, which the run keeps.
        if "${" not in str(value)
    }


def default_values(group: str, node: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the defaults of a node's class, by dotted key."""
    target = target_of(node)
    if not isinstance(target, type):
        return {}
    if group == "algo":
        return dict(leaves(class_node(nearest_class(target))))
    return {name: x.default for name, x in constructor_signature(target).parameters.items()}


def advice(group: str, recipe: Mapping[str, Any], node: Mapping[str, Any]) -> str:
    path = node["_target_"]
    parent = target_of(recipe)
    if isinstance(parent, type) and is_kind(target_of(node), parent) and not local.is_local(path):
        return f"To keep them, set {group}._target_={path} instead of {group}=."
    return (
        "Pass the settings that your class supports, or the runs will differ in these settings too."
    )
