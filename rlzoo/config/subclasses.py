"""Adapts the `algo` and `sampler` settings to a user's subclass that has its own defaults.

Hydra composes each node from that of an ancestor class, so that all inherited keys can be set. A
user's algorithm class with its own constructor then receives the values that were set explicitly,
and those that the run must supply, such as the policy. For the rest it uses its own defaults, as it
would when constructed in Python.
"""

import inspect
from typing import Any

from omegaconf import DictConfig, open_dict

from rlzoo.config.algorithm_nodes import class_node, nearest_class
from rlzoo.config.origins import Origin, origin_of
from rlzoo.config.placeholders import model_path, placeholder_arguments, written_values
from rlzoo.config.signatures import class_path, is_listed
from rlzoo.errors import UserError
from rlzoo.models.defaults import model_defaults
from rlzoo.utils.introspection import constructor_signature, constructors
from rlzoo.utils.overriding import overrides
from rlzoo.utils.targets import target_of

# The run always passes these arguments to an algorithm that accepts them.
RUN_VALUES = ("temperature", "max_response_tokens", "seed")
# An algorithm that is passed an optimizer does not use its own default scheduler. So a user's class
# keeps its default scheduler only if it also keeps its default optimizer.
OPTIMIZATION = ("optimizer", "scheduler")


def keep_only_set_arguments(cfg: DictConfig) -> None:
    """Removes inherited defaults from the `algo` config, so that a subclass's defaults apply."""
    algorithm = class_with_defaults(cfg.get("algo"))
    # A saved run has only the arguments that its class received, and the policy is always one.
    is_repeated = origin_of(cfg, "algo.policy") is Origin.SAVED_RUN
    if algorithm is None or is_repeated:
        return
    parameters = constructor_signature(algorithm).parameters
    required = {name for name, x in parameters.items() if x.default is inspect.Parameter.empty}
    unset = {key for key in inherited_keys(cfg.algo, algorithm) if is_unset(cfg, key, algorithm)}
    unset -= {"policy", *required, *(name for name in RUN_VALUES if name in parameters)}
    if is_set(cfg, "critic_lr"):
        unset.discard("critic_lr")
    has_lr = is_set(cfg, "lr")
    takes_lr = not has_lr or "lr" in parameters
    optimization = optimization_of_class(algorithm, unset) if takes_lr else set()
    others = unset - {*OPTIMIZATION} if has_constructor(algorithm) else set()
    with open_dict(cfg):
        for key in others | optimization:
            del cfg.algo[key]
        if "lr" not in cfg.algo:
            pass_lr(cfg, parameters.get("lr"), has_lr)


def is_unset(cfg: DictConfig, key: str, algorithm: type) -> bool:
    """Returns whether to drop a key from the `algo` config, so that the class's default applies.

    `key` must be a key whose value equals the default of the parent class.

    A config file may repeat that default, as recipes do for every algorithm. The class receives
    such a value only if its constructor names the argument. Otherwise it may not accept the
    argument, or may pass its own value to its parent.
    """
    origin = origin_of(cfg, f"algo.{key}")
    if origin is not Origin.FILE:
        return origin is Origin.CLASS
    is_named = any(parameter.name == key for parameter in next(constructors(algorithm)))
    return not is_named and key not in OPTIMIZATION


def inherited_keys(node: DictConfig, algorithm: type) -> set[str]:
    """Returns the config keys that still have the default value of the algorithm's parent class.

    The parent is the nearest ancestor that is described in conf/.
    """
    inherited = class_node(nearest_class(algorithm))
    return {key for key, value in written_values(node).items() if (key, value) in inherited.items()}


def optimization_of_class(algorithm: type, unset: set[str]) -> set[str]:
    """Decides whether the algorithm class keeps its own default optimizer and scheduler.

    Returns the keys to drop from the config, out of "optimizer" and "scheduler".

    Only the keys in `unset` are considered.
    """
    overridden = overridden_defaults(algorithm)
    may_have_schedule = has_constructor(algorithm) or "scheduler" in overridden
    if may_have_schedule and unset.issuperset(OPTIMIZATION):
        return {*OPTIMIZATION}
    return unset & overridden & {"optimizer"}


def pass_lr(cfg: DictConfig, parameter: inspect.Parameter | None, has_lr: bool) -> None:
    """Makes the run, its optimizer and the user's class agree on one learning rate.

    This is the rate that the user set, or else the class's default.

    Args:
        parameter: the constructor's `lr` parameter, or None if it has none.
    """
    if cfg.algo.get("optimizer") is None:
        if has_lr:
            cfg.algo.lr = "${lr}"
        elif "lr" in cfg and "lr" not in placeholder_arguments(cfg, "default_lr"):
            # This learning rate comes from a recipe's config file. It applies only if the algorithm
            # class does not set its own.
            cfg.lr = f"${{unless_class_sets:{cfg.lr}}}"
    elif parameter is not None and isinstance(parameter.default, float):
        if not has_lr:
            cfg.lr = parameter.default
        cfg.algo.lr = "${algo.optimizer.lr}"


def class_with_defaults(node: Any) -> type | None:
    """Returns the algorithm class if it is a user's subclass with its own defaults.

    Such a class defines a constructor, a `default_optimizer` or a `default_scheduler`.

    Otherwise it returns None. That includes an invalid node, which the validation of all settings
    reports.
    """
    path = node.get("_target_") if isinstance(node, DictConfig) else None
    if not isinstance(path, str) or is_listed(path):
        return None
    try:
        target = target_of(node)
    except UserError:
        return None
    if not isinstance(target, type) or not hasattr(target, "configure_optimizers"):
        return None
    return target if has_constructor(target) or overridden_defaults(target) else None


def has_constructor(algorithm: type) -> bool:
    """Returns whether an algorithm's `__init__` is defined by a class not listed in conf/."""
    owner = next(base for base in algorithm.__mro__ if "__init__" in vars(base))
    return not is_listed(class_path(owner))


def overridden_defaults(algorithm: type) -> set[str]:
    """Returns "optimizer" and/or "scheduler", if the class overrides their `default_*` hooks."""
    return {name for name in OPTIMIZATION if overrides(algorithm, f"default_{name}")}


def is_set(cfg: DictConfig, rate: str) -> bool:
    """Returns whether the user has set a learning rate. `rate` is its key, such as "lr".

    It counts as set if an override names it, or if a file gives it a value other than the model's
    default.
    """
    if {origin_of(cfg, rate), origin_of(cfg, f"algo.{rate}")} & {Origin.USER, Origin.SAVED_RUN}:
        return True
    if rate in placeholder_arguments(cfg, "default_lr"):
        return False
    default = getattr(model_defaults(model_path(cfg)), rate)
    return bool(cfg.get(rate, default) != default)
