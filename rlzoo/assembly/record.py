"""The record of a run: all its settings as plain values, with every argument of its algorithm."""

import copy
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from rlzoo.assembly.given import Given
from rlzoo.assembly.protocols import Algorithm
from rlzoo.config.changes import FIXED_ARGUMENTS, with_fixed_arguments
from rlzoo.config.names import to_container
from rlzoo.config.settings import Settings
from rlzoo.introspection import (
    RECORD,
    constructor_arguments,
    constructor_signature,
    constructors,
    defaulted_arguments,
)
from rlzoo.values import LearningRate, described, is_described, value_at

# Arguments of an algorithm that are the model, or that it takes from tokenizer and reward
NOT_SETTINGS = ("policy", "pad_token_id", "right_reward", "overlong_filter")
OF_DATA_MODULE = ("temperature", "max_response_tokens")  # None stands for its value


class Record(Mapping[str, Any]):
    """Nested settings that cannot be changed: a group is a `Record` too, and a list a copy."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._settings = copy.deepcopy(dict(settings))

    def __getitem__(self, name: str) -> Any:
        value = self._settings[name]
        return Record(value) if isinstance(value, dict) else copy.deepcopy(value)

    def __iter__(self) -> Iterator[str]:
        return iter(self._settings)

    def __len__(self) -> int:
        return len(self._settings)

    def __repr__(self) -> str:
        return f"Record({self._settings})"

    def to_dict(self) -> dict[str, Any]:
        """A copy as dicts and lists, which files and checkpoints can hold."""
        return copy.deepcopy(self._settings)


def make_record(cfg: Settings, given: Given, algo: Algorithm) -> Record:
    """The resolved settings, completed by the arguments of the objects that they do not list."""
    record = to_container(cfg, resolve=True)
    if given.algo is not None:
        record["algo"] = describe_algorithm(algo)
    else:
        add_unlisted_arguments(record, cfg.algo, algo)
    if given.sampler is not None:
        arguments = constructor_arguments(given.sampler)
        record["sampler"] = describe_object(type(given.sampler), arguments)
    return Record(record)


def headline(record: Mapping[str, Any]) -> str:
    """One line that names algorithm, sampler, model and learning rate."""
    lr = recorded_lr(record)
    names = {"algorithm": class_name(record["algo"])}
    if "responses_per_step" in record["datamodule"]:
        names["sampler"] = class_name(record["sampler"])
    names["model"] = record["model"]["path"]
    is_number = isinstance(lr, int | float)
    names["learning rate"] = f"{lr:g}" if is_number else str(lr or "that of the optimizer")
    return f"Training with {', '.join(f'{name} {value}' for name, value in names.items())}."


def recorded_lr(record: Mapping[str, Any]) -> LearningRate | None:
    """The rate of a run's algorithm; None if the record does not have it."""
    algo = with_fixed_arguments(record)["algo"]
    optimizer = algo.get("optimizer")
    lr: LearningRate | None = algo.get("lr", value_at(optimizer, "lr"))
    return lr


def class_name(node: Mapping[str, Any]) -> str:
    return str(node["_target_"]).rpartition(".")[2]


def add_unlisted_arguments(record: dict[str, Any], node: Settings, algo: Algorithm) -> None:
    """Adds the arguments that an algorithm has from its class, and not from its node.

    Those that its constructor does not take, or passes to its parent itself, go to
    `FIXED_ARGUMENTS`, so that `record["algo"]` builds the same algorithm.
    """
    arguments = plain_items(algorithm_arguments(algo))
    unlisted = {name: value for name, value in arguments.items() if name not in node}
    if node.get("optimizer") is not None:
        unlisted.pop("lr", None)  # which would replace that of the optimizer
    for name in ("lora", "quantization"):
        if unlisted.get(name) is None:
            unlisted.pop(name, None)  # the group `model` has it
    if "lr" in unlisted:
        record.setdefault("lr", unlisted["lr"])
    names = open_arguments(algo)
    accepted = {name: value for name, value in unlisted.items() if name in names}
    if algo.lr_choice.is_default and algo.lr_choice.configured == "auto":
        accepted.pop("lr", None)  # a subclass's argument may be for numbers only
    record["algo"] |= accepted
    fixed = {name: value for name, value in unlisted.items() if name not in accepted}
    if fixed and not is_own_class(type(algo)):
        record[FIXED_ARGUMENTS] = fixed


def is_own_class(algorithm: type) -> bool:
    return algorithm.__module__.startswith("rlzoo.")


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


def describe_algorithm(algo: Algorithm) -> dict[str, Any]:
    """The node of an algorithm that a program has constructed."""
    arguments = algorithm_arguments(algo)
    optimizer = algo.optimizer_factory
    arguments["optimizer"] = partial(optimizer) if isinstance(optimizer, type) else optimizer
    arguments["scheduler"] = algo.scheduler_factory
    node = describe_object(type(algo), arguments)
    if algo.lr_choice.configured == "auto" and "optimizer" in node:
        node["optimizer"]["lr"] = "auto"
    if "lr" in node and node["lr"] == node.get("optimizer", {}).get("lr"):
        del node["lr"]  # else it is for a subclass's own `configure_optimizers`
    return node


def describe_object(target: Any, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """The node of a class or function with arguments. A `partial` among them is a node too."""
    node = {"_target_": f"{target.__module__}.{target.__name__}"} | plain_items(arguments)
    for name, value in arguments.items():
        function, keywords = unwrap_partial(value)
        if isinstance(value, partial) and hasattr(function, "__name__"):
            node[name] = describe_object(function, keywords)
    return node


def unwrap_partial(value: Any) -> tuple[Any, dict[str, Any]]:
    """The function within nested `partial`s, and their keywords. Python does not merge a `partial`
    of Hydra with one that wraps it."""
    if not isinstance(value, partial):
        return value, {}
    function, keywords = unwrap_partial(value.func)
    return function, keywords | value.keywords


def plain_items(values: Mapping[str, Any]) -> dict[str, Any]:
    """The items whose values a configuration can hold."""
    plain = {name: described(value) for name, value in values.items()}
    return {name: value for name, value in plain.items() if not is_described(value)}
