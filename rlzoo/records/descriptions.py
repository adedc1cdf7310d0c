"""Describes settings and Python objects as plain config nodes, with default arguments."""

import dataclasses
import inspect
import re
from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch

from rlzoo.declarations import Effect
from rlzoo.errors import UserError
from rlzoo.records import local
from rlzoo.records.digests import short_digest
from rlzoo.records.effects import deciding_names, declared_effects, is_reward_key, is_sum
from rlzoo.redaction import without_passwords
from rlzoo.rewards.calling import Part
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.utils.introspection import constructor_arguments, constructor_signature
from rlzoo.utils.plain_values import MAX_ITEMS, described, is_described
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.targets import is_routine, target_of

Target = Callable[..., Any]

# These Hydra keys control how the target is called, and are not its arguments.
HYDRA_OPTIONS = ("_partial_", "_recursive_", "_convert_")
# These config groups are saved without adding constructor defaults. `algo` and `datamodule` already
# list all their settings. Their remaining arguments are components, which are saved in their own
# groups. An argument missing from `trainer` keeps Lightning's default.
COMPLETE = ("algo", "datamodule", "trainer")
# The default arguments of these libraries contain no secrets, so they may be recorded.
LIBRARIES = ("rlzoo", "torch", "lightning", "transformers")


class Describer:
    """Converts settings to plain values that can be saved and compared.

    It also tracks which values no setting states, and which classes and functions it meets.

    A `_target_` may be an import path, a class or a function.

    Attributes:
        effects: the effect of changing each setting, as its signature declares it, by dotted key.
        implied: the keys whose values no setting states: constructor defaults that a node omits,
            and objects passed from Python. Defaults from conf/ are not included.
        definitions: the classes and functions that were given as Python objects and not as import
            paths, each with its dotted key.
    """

    def __init__(self) -> None:
        self.effects: dict[str, Effect] = {}
        self.implied: list[str] = []
        self.definitions: list[tuple[str, Target]] = []

    def describe(self, key: str, value: Any) -> Any:
        """Returns `value` with each object replaced by an import path or a node."""
        if isinstance(value, Mapping):
            return self.describe_mapping(key, value)
        if isinstance(value, list | tuple):
            return [self.describe(key, item) for item in value]
        if local.is_local(value):
            self.implied.append(key)
            return self.describe(key, local.object_at(value))
        if is_routine(value) or inspect.isclass(value):
            return self.import_path(key, value)
        if callable(value):
            return self.describe_mapping(key, node_of(value))
        return without_passwords(described(value))

    def describe_mapping(self, key: str, node: Mapping[str, Any]) -> dict[str, Any]:
        if local.is_local(node.get("_target_")):
            self.implied.append(key)
            node = {**node, **node_of(local.object_at(node["_target_"]))}
        if target := find_target(node):
            node = self.complete(key, node, target)
        if is_sum(key, node):
            parts = node["parts"].items()
            complete = {name: self.complete_part(f"{key}.parts.{name}", x) for name, x in parts}
            node = {**node, "parts": complete}
        return {
            str(name): self.describe(f"{key}.{name}" if key else name, value)
            for name, value in node.items()
            if name not in HYDRA_OPTIONS
            # A seed of None stands for the run's seed, so it is not recorded.
            if name != "seed" or value is not None
        }

    def complete(self, key: str, node: Mapping[str, Any], target: Target) -> dict[str, Any]:
        """Returns a config node with omitted arguments filled in from its target's defaults."""
        for name, effect in declared_effects(target, is_reward_key(key)).items():
            self.effects.setdefault(f"{key}.{name}", effect)
        defaults = {} if key in COMPLETE else default_arguments(target)
        omitted = {name: value for name, value in defaults.items() if name not in node}
        self.implied += [f"{key}.{name}" for name in omitted]
        return {**node, **omitted}

    def complete_part(self, key: str, node: Any) -> Any:
        """Fills in the default options, such as `weight`, of one reward in a weighted sum.

        The defaults come from the class `Part`.
        """
        return self.complete(key, node, Part) if isinstance(node, Mapping) else node

    def import_path(self, key: str, definition: Target) -> str:
        self.definitions.append((key, definition))
        return f"{getattr(definition, '__module__', None)}.{definition.__name__}"


def find_target(node: Mapping[str, Any]) -> Target | None:
    """Returns a node's class or function, or None if it has none or it cannot be imported.

    The run reports an invalid `_target_` elsewhere.
    """
    target = node.get("_target_")
    if isinstance(target, str):
        with suppress(UserError):
            return target_of(node)
    return target if callable(target) else None


def node_of(thing: Any) -> dict[str, Any]:
    """Converts an object (reward, sampler, environment, agent program...) to a config node.

    The node has the class or function, the arguments of a `partial`, and the constructor arguments
    that the object has stored. Dataclasses and subclasses of rlzoo's components store all of them.
    """
    if is_routine(thing) or inspect.isclass(thing):
        return {"_target_": thing}
    if isinstance(thing, partial):
        node = node_of(thing.func)
        positional = positional_arguments(thing)
        return node | recorded_arguments(node["_target_"], positional | thing.keywords)
    arguments = {
        name: functions_in(getattr(thing, name, None), value) if is_described(value) else value
        for name, value in constructor_arguments(thing).items()
        # The `policy` argument is saved in the `model` config group instead.
        if name != "policy"
    }
    node = {"_target_": type(thing)} | recorded_arguments(type(thing), arguments)
    if not is_of_library(type(thing)):
        omitted = [x for x in arguments if is_described(arguments[x]) and hasattr(thing, x)]
        node |= content_digests({name: getattr(thing, name) for name in omitted})
    if isinstance(thing, WeightedReward):
        parts = thing.parts.items()
        node["parts"] = {name: node_of(x.reward) | {"weight": x.weight} for name, x in parts}
    return node


def positional_arguments(function: partial[Any]) -> dict[str, Any]:
    """Names a `partial`'s positional arguments after their parameters, whose `Effect`s apply."""
    try:
        return dict(call_signature(function.func).bind_partial(*function.args).arguments)
    except TypeError, ValueError:
        # Callables written in C may have no signature.
        return {f"argument_{i}": value for i, value in enumerate(function.args, start=1)}


def as_sum(reward: Mapping[str, Any], like: Mapping[str, Any]) -> Mapping[str, Any]:
    """Wraps a single reward's config in a weighted sum with one term, as a run would do.

    A node that is already a sum is returned unchanged.

    Args:
        like: the node of a sum. The single reward is named after the first part of `like` that
            decides correctness.
    """
    if "parts" in reward:
        return reward
    name = deciding_names(like)[0]
    parts = {name: default_arguments(Part) | dict(reward)}
    settings = {"_target_": like["_target_"], "verdict": name, "parts": parts}
    return default_arguments(WeightedReward) | settings


def functions_in(attribute: Any, description: Any) -> Any:
    """Returns `attribute` if it holds functions, and otherwise the placeholder `description`."""
    if isinstance(attribute, Mapping):
        attribute = [*attribute.values()]
    return attribute if is_functions(attribute) else description


def is_functions(value: Any) -> bool:
    """Returns whether a value is a function, a class or a `partial`, or a list of them."""
    items = value if isinstance(value, list | tuple) and value else [value]
    return all(is_routine(x) or inspect.isclass(x) or isinstance(x, partial) for x in items)


def default_arguments(target: Target) -> dict[str, Any]:
    try:
        is_class = isinstance(target, type)
        signature = constructor_signature(target) if is_class else call_signature(target)  # type: ignore[arg-type]
    except TypeError, ValueError:
        # Callables written in C may have no signature.
        return {}
    parameters = signature.parameters.values()
    defaults = {x.name: x.default for x in parameters if x.default is not x.empty}
    return recorded_arguments(target, plain_items(defaults))


def recorded_arguments(target: Target, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the arguments that can be recorded: functions and plain values.

    If the target is not from one of `LIBRARIES`, its values pass through `numbers_or_digest`, and
    other data, such as a set or a long list, is recorded by its digest.
    """
    functions = {name: value for name, value in arguments.items() if is_functions(value)}
    values = plain_items(arguments)
    if not is_of_library(target):
        values = {name: numbers_or_digest(value) for name, value in values.items()}
        # A text that is not among the plain values is the placeholder of an object.
        others = {name: x for name, x in arguments.items() if name not in values}
        values |= content_digests({name: x for name, x in others.items() if not isinstance(x, str)})
    return values | functions


def is_of_library(target: Target) -> bool:
    return str(getattr(target, "__module__", "")).partition(".")[0] in LIBRARIES


def content_digests(arguments: Mapping[str, Any]) -> dict[str, str]:
    """Returns a digest of each argument that is data, and leaves out objects such as models."""
    digests = {}
    for name, value in arguments.items():
        with suppress(TypeError, RecursionError):
            digests[name] = f"{type(value).__name__} #{short_digest(content_text(value).encode())}"
    return digests


def content_text(value: Any) -> str:
    """Returns a text of all the data in a value, which is the same in every process.

    Raises:
        TypeError: the value contains an object whose content is unknown.
    """
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {x.name: getattr(value, x.name) for x in dataclasses.fields(value) if x.init}
    if isinstance(value, Mapping | Set):
        items = value.items() if isinstance(value, Mapping) else value
        return f"{{{','.join(sorted(map(content_text, items)))}}}"
    if isinstance(value, list | tuple):
        return f"[{','.join(map(content_text, value))}]"
    if isinstance(value, re.Pattern):
        return ascii((value.pattern, value.flags))
    if type(value) is torch.Tensor and value.ndim and not value.is_meta:
        value = value.detach().cpu().double().numpy()
    if isinstance(value, np.ndarray) and not value.dtype.hasobject:
        return f"{value.dtype}{value.shape}{short_digest(value.tobytes())}"
    if isinstance(value, str | bytes | range):
        return ascii(value)
    if is_described(plain := described(value)):
        raise TypeError(f"{plain} is not plain data")
    return ascii(plain)


def plain_items(values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns only the items with plain values, which a configuration can store."""
    plain = {name: described(value) for name, value in values.items()}
    return {name: value for name, value in plain.items() if not is_described(value)}


def numbers_or_digest(value: Any) -> Any:
    """Returns an argument of user code in a form that is safe to save.

    Numbers, None and short lists of them stay unchanged. Anything else is hashed, because a string
    may be an API key, and a mapping may be a large table.
    """
    items = value if isinstance(value, list) and len(value) <= MAX_ITEMS else [value]
    if all(isinstance(item, int | float | None) for item in items):
        return value
    return f"{type(value).__name__} #{short_digest(ascii(value).encode())}"
