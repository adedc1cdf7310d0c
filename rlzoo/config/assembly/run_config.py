"""The content of a run's `config.yaml`: its settings, with every argument of its algorithm."""

from collections.abc import Mapping
from typing import Any

from rlzoo.config.assembly.protocols import Algorithm
from rlzoo.config.descriptions import plain_items
from rlzoo.config.names import to_container
from rlzoo.config.settings import Settings
from rlzoo.config.signatures import class_path, is_listed
from rlzoo.utils.introspection import (
    RECORD,
    constructor_signature,
    constructors,
    defaulted_arguments,
)
from rlzoo.utils.values import LearningRate, value_at

# Arguments of an algorithm that are the model, or that it takes from tokenizer and reward
NOT_SETTINGS = ("policy", "pad_token_id", "right_reward", "overlong_filter")
FIXED_ARGUMENTS = "algo_fixed"  # key of the top level: what the class itself passes to its parent
OF_DATA_MODULE = ("temperature", "max_response_tokens")  # None stands for its value


def make_config(cfg: Settings, algo: Algorithm) -> dict[str, Any]:
    """The resolved settings, completed by the arguments of the algorithm that they do not list."""
    config = to_container(cfg, resolve=True)
    if "algo" in config:  # a program's Trainer has the object
        add_unlisted_arguments(config, cfg.algo, algo)
    return config


def recorded_lr(config: Mapping[str, Any]) -> LearningRate | None:
    """The rate of a run's algorithm; None if the settings do not have it."""
    algo = {**config.get(FIXED_ARGUMENTS, {}), **config.get("algo", {})}
    optimizer = algo.get("optimizer")
    lr: LearningRate | None = algo.get("lr", value_at(optimizer, "lr"))
    return lr


def class_name(node: Mapping[str, Any]) -> str:
    return str(node["_target_"]).rpartition(".")[2]


def add_unlisted_arguments(config: dict[str, Any], node: Settings, algo: Algorithm) -> None:
    """Adds the arguments that an algorithm has from its class, and not from its node.

    Those that its constructor does not take, or passes to its parent itself, go to
    `FIXED_ARGUMENTS`, so that `config["algo"]` builds the same algorithm.
    """
    arguments = plain_items(algorithm_arguments(algo))
    unlisted = {name: value for name, value in arguments.items() if name not in node}
    if node.get("optimizer") is not None:
        unlisted.pop("lr", None)  # which would replace that of the optimizer
    for name in ("lora", "quantization"):
        if unlisted.get(name) is None:
            unlisted.pop(name, None)  # the group `model` has it
    if "lr" in unlisted:
        config.setdefault("lr", unlisted["lr"])
    names = open_arguments(algo)
    accepted = {name: value for name, value in unlisted.items() if name in names}
    if algo.lr_choice.is_default and algo.lr_choice.configured == "auto":
        accepted.pop("lr", None)  # a subclass's argument may be for numbers only
    config["algo"] |= accepted
    fixed = {name: value for name, value in unlisted.items() if name not in accepted}
    if fixed and not is_listed(class_path(type(algo))):
        config[FIXED_ARGUMENTS] = fixed


def open_arguments(algo: Algorithm) -> set[str]:
    """The arguments that a call of an algorithm's class can add without giving one twice: those
    that its constructor names, and inherited ones that it has left to their defaults."""
    named = {parameter.name for parameter in next(constructors(type(algo)))}
    inherited = constructor_signature(type(algo)).parameters.keys()
    return named | (inherited & defaulted_arguments(algo))


def algorithm_arguments(algo: Algorithm) -> dict[str, Any]:
    """The arguments of an algorithm that are settings, inherited ones too."""
    recorded = vars(algo)[RECORD]  # also those that only an ancestor's constructor takes
    arguments = {name: value for name, value in recorded.items() if name not in NOT_SETTINGS}
    if arguments["lr"] is None:
        arguments["lr"] = algo.lr_choice.configured
    if arguments["seed"] is None:
        arguments["seed"] = algo.seed
    for name in OF_DATA_MODULE:
        if arguments[name] is None:
            del arguments[name]
    return arguments
