"""Lets a user's algorithm keep the defaults of its constructor and hooks on the command line.

`algo=mine.Mine` starts from the file of conf/algo for the nearest ancestor, so that all its keys
can be overridden. That file repeats the ancestor's defaults. Passed as arguments, they would
replace those of the subclass, so the ones that nobody has set are taken out again.
"""

import inspect
from collections.abc import Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict

from rlzoo.config.composition import algorithm_file, compose_node
from rlzoo.config.names import full_name, to_container
from rlzoo.config.placeholders import model_path, placeholder_arguments
from rlzoo.config.signatures import is_known
from rlzoo.errors import UserError
from rlzoo.introspection import constructor_signature, is_own
from rlzoo.models.defaults import model_defaults
from rlzoo.targets import target_of

RUN_VALUES = ("temperature", "max_response_tokens", "seed")  # which the run gives the algorithm
OPTIMIZATION = ("optimizer", "scheduler")  # a given optimizer has no default schedule


def leave_defaults_to_class(cfg: DictConfig, settings: Sequence[str]) -> None:
    """Removes the keys of `algo` that nobody has set, if the user's class may have other defaults.

    Args:
        settings: the overrides of the run, or their names, which may be short.
    """
    algorithm = class_with_defaults(cfg.get("algo"))
    is_repeated = any(text.startswith("+algo={") for text in settings)  # `--config` has all keys
    if algorithm is None or is_repeated:
        return
    names = set_names(cfg, settings)
    parameters = constructor_signature(algorithm).parameters
    required = {name for name, x in parameters.items() if x.default is inspect.Parameter.empty}
    unset = keys_of_parent(cfg.algo, algorithm) - names - required - {"policy", "_target_"}
    unset -= {name for name in RUN_VALUES if name in parameters}
    if is_set(cfg, "critic_lr", names):
        unset.discard("critic_lr")
    has_lr = is_set(cfg, "lr", names)
    takes_lr = not has_lr or "lr" in parameters
    optimization = optimization_of_class(algorithm, unset) if takes_lr else set()
    others = unset - {*OPTIMIZATION} if has_constructor(algorithm) else set()
    with open_dict(cfg):
        for key in others | optimization:
            del cfg.algo[key]
        if "lr" not in cfg.algo:
            pass_lr(cfg, parameters.get("lr"), has_lr)


def replaced_defaults(node: DictConfig) -> dict[str, Any]:
    """The defaults of a user's constructor, by name, that have another value in a node `algo`: the
    one of conf/algo."""
    algorithm = class_with_defaults(node)
    if algorithm is None:
        return {}
    inherited = keys_of_parent(node, algorithm) - {*RUN_VALUES, *OPTIMIZATION}
    parameters = constructor_signature(algorithm).parameters
    return {
        name: parameter.default
        for name, parameter in parameters.items()
        if name in inherited
        and not OmegaConf.is_interpolation(node, name)
        and parameter.default not in (parameter.empty, node[name])
    }


def optimization_of_class(algorithm: type, unset: set[str]) -> set[str]:
    """The keys of `OPTIMIZATION` that are left to the class, of those that nobody has set."""
    overridden = overridden_defaults(algorithm)
    may_have_schedule = has_constructor(algorithm) or "scheduler" in overridden
    if may_have_schedule and unset.issuperset(OPTIMIZATION):
        return {*OPTIMIZATION}
    return unset & overridden & {"optimizer"}


def set_names(cfg: DictConfig, settings: Sequence[str]) -> set[str]:
    """The arguments of the algorithm and the keys of the top level that settings change."""
    names = set()
    for text in settings:
        name = text.lstrip("+~").partition("=")[0]
        key = full_name(cfg, name) or name
        names.add(key.removeprefix("algo.").partition(".")[0])
    return names


def pass_lr(cfg: DictConfig, parameter: inspect.Parameter | None, has_lr: bool) -> None:
    """Gives the run, its optimizer and the class one learning rate: the one that is set, or else
    that of the class.

    Args:
        parameter: `lr` of the constructor; None if it has none.
    """
    if cfg.algo.get("optimizer") is None:
        if has_lr:
            cfg.algo.lr = "${lr}"
        elif "lr" in cfg and "lr" not in placeholder_arguments(cfg, "default_lr"):
            cfg.lr = f"${{unless_class_sets:{cfg.lr}}}"  # of a recipe
    elif parameter is not None and isinstance(parameter.default, float):
        if not has_lr:
            cfg.lr = parameter.default
        cfg.algo.lr = "${algo.optimizer.lr}"


def class_with_defaults(node: Any) -> type | None:
    """The class of the node `algo`, if it is a user's algorithm with a constructor, a
    `default_optimizer` or a `default_scheduler` of the user's.

    None also for a node that is invalid, which the check of all settings reports.
    """
    path = node.get("_target_") if isinstance(node, DictConfig) else None
    if not isinstance(path, str) or (is_known(path) and ".local." not in path):
        return None
    try:
        target = target_of(node)
    except UserError:
        return None
    if not isinstance(target, type) or not hasattr(target, "configure_optimizers"):
        return None
    return target if has_constructor(target) or overridden_defaults(target) else None


def has_constructor(algorithm: type) -> bool:
    """Whether the constructor of a class is the user's."""
    owner = next(base for base in algorithm.__mro__ if "__init__" in vars(base))
    return not is_known(owner.__module__)


def overridden_defaults(algorithm: type) -> set[str]:
    """The keys of `OPTIMIZATION` whose hook, such as `default_optimizer`, is the user's."""
    hooks = {name: getattr(algorithm, f"default_{name}", None) for name in OPTIMIZATION}
    return {name for name, hook in hooks.items() if hook is not None and not is_own(hook)}


def keys_of_parent(node: DictConfig, algorithm: type) -> set[str]:
    """The keys of a node that have the value of the file for the class's nearest ancestor."""
    parent = to_container(compose_node("algo", algorithm_file(algorithm)), resolve=False)
    values = to_container(node, resolve=False)
    return {key for key in values.keys() & parent.keys() if values[key] == parent[key]}


def is_set(cfg: DictConfig, rate: str, names: set[str]) -> bool:
    """Whether an override has set the learning rate of this name, or a file has given it another
    value than the model's."""
    if rate in placeholder_arguments(cfg, "default_lr"):
        return rate in names
    default = getattr(model_defaults(model_path(cfg)), rate)
    return rate in names or cfg.get(rate, default) != default
