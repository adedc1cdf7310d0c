"""Builds the content of a run's `config.yaml`: its settings, with every algorithm argument."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from rlzoo.algos.base.settings import (
    FIXED_ARGUMENTS,
    algorithm_arguments,
)
from rlzoo.config.secrets import storable
from rlzoo.config.settings import Settings
from rlzoo.config.signatures import class_path, is_listed
from rlzoo.logs.run_settings import escaped
from rlzoo.records.descriptions import plain_items
from rlzoo.redaction import is_withheld, without_passwords
from rlzoo.utils.introspection import (
    constructor_signature,
    constructors,
    defaulted_arguments,
)
from rlzoo.utils.overriding import effective_class

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm


def make_config(cfg: Settings, algo: PolicyAlgorithm) -> dict[str, Any]:
    """Returns the content of config.yaml: all settings, plus algorithm arguments they omit.

    It also tells the algorithm which of its arguments are secret.

    Args:
        cfg: the settings, with their `${...}` references.
    """
    config = storable(cfg)
    # With a user's Trainer, the algorithm is an object and the settings have no `algo` node.
    if "algo" in config:
        algo.hparams_record.secrets = {x for x, y in config["algo"].items() if is_withheld(y)}
        add_unlisted_arguments(config, cfg.algo, algo)
    return config


def class_name(node: Mapping[str, Any]) -> str:
    return str(node["_target_"]).rpartition(".")[2]


def add_unlisted_arguments(config: dict[str, Any], node: Settings, algo: PolicyAlgorithm) -> None:
    """Adds to `config` those algorithm arguments that the `algo` settings do not list.

    Arguments that the constructor does not accept, or passes to its parent itself, go under
    `FIXED_ARGUMENTS`. That way, `config["algo"]` still builds the same algorithm. For the built-in
    algorithms of conf/algo, these arguments are left out.
    """
    arguments = without_passwords(plain_items(algorithm_arguments(algo)))
    unlisted = {name: value for name, value in arguments.items() if name not in node}
    if node.get("optimizer") is not None:
        # Leave out `lr`, because `algo.lr` would override the optimizer's learning rate.
        unlisted.pop("lr", None)
    for name in ("lora", "quantization"):
        if unlisted.get(name) is None:
            # The algorithm got no `lora` (or `quantization`) argument, so `model.lora` (or
            # `model.quantization`) applies.
            unlisted.pop(name, None)
    if "lr" in unlisted:
        config.setdefault("lr", unlisted["lr"])
    # A text with `${` can only be stored escaped, and the class must not be given that form.
    names = {name for name in open_arguments(algo) if "${" not in str(unlisted.get(name))}
    accepted = {name: value for name, value in unlisted.items() if name in names}
    if algo.lr_choice.is_default and algo.lr_choice.configured == "auto":
        # Do not store lr="auto" under `algo`, because a subclass's `lr` may accept only numbers.
        accepted.pop("lr", None)
    config["algo"] |= accepted
    fixed = {name: value for name, value in unlisted.items() if name not in accepted}
    if fixed and not is_listed(class_path(effective_class(algo))):
        config[FIXED_ARGUMENTS] = escaped(fixed)


def open_arguments(algo: PolicyAlgorithm) -> set[str]:
    """Returns the argument names that the algorithm's constructor can safely be given.

    These are the arguments that its constructor names, and the inherited ones that it leaves at
    their defaults. Another inherited argument could reach the parent class twice.
    """
    named = {parameter.name for parameter in next(constructors(type(algo)))}
    inherited = constructor_signature(type(algo)).parameters.keys()
    return named | (inherited & defaulted_arguments(algo))
