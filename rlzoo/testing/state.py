"""Copies, compares and restores the state that an algorithm keeps between calls of its hooks."""

import math
import pickle
import random
import sys
from collections import deque
from collections.abc import Iterable, Mapping
from copy import deepcopy
from typing import Any

import numpy as np
import torch
from lightning import LightningModule
from torch import Tensor, nn

from rlzoo.algos import PolicyAlgorithm
from rlzoo.errors import is_user_code
from rlzoo.models.gather import collect_on_cpu, gather_parameters, local_shard, reshard
from rlzoo.utils.overriding import added_classes

PLAIN_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState)
GENERATORS = (*PLAIN_GENERATORS, torch.Generator)
OF_LIGHTNING = frozenset(vars(LightningModule()))
OF_TORCH = frozenset(vars(nn.Module()))
# Model weights, indexed as `weights[model_attribute_name][parameter_name]`.
Weights = dict[str, dict[str, Tensor]]


def attributes(algo: PolicyAlgorithm) -> dict[str, Any]:
    """Returns an algorithm's settings and state, without its models and rlzoo's own objects."""
    own_modules = {cls.__module__ for cls in added_classes(algo)}

    def is_state(value: object) -> bool:
        module = type(value).__module__
        return module in own_modules or not module.startswith("rlzoo.")

    return {name: x for name, x in vars(algo).items() if name not in OF_LIGHTNING and is_state(x)}


def has_user_class(value: object) -> bool:
    """Returns whether a value's class is defined in the user's files or notebook."""
    module = type(value).__module__
    file = getattr(sys.modules.get(module), "__file__", None)
    return module == "__main__" or (file is not None and is_user_code(file))


def user_modules(algo: PolicyAlgorithm) -> dict[str, nn.Module]:
    """Returns the submodules whose classes the user wrote, by name, apart from the policy."""
    return {
        name: module
        for name, module in algo.named_modules()
        if name.partition(".")[0] not in ("", "policy") and has_user_class(module)
    }


def members(holder: object) -> dict[str, Any]:
    """Returns an object's attributes, without those that every PyTorch module has."""
    return {name: x for name, x in getattr(holder, "__dict__", {}).items() if name not in OF_TORCH}


def copy_attributes(values: dict[str, Any], algo: PolicyAlgorithm) -> dict[str, Any]:
    """Deep-copies attributes, but shares the models and any value that cannot be copied."""
    shared = (algo.trainer, *algo.modules(), *algo.parameters(), *algo.frozen.values())
    return copy_values(values, shared)


def copy_values(values: Mapping[str, Any], shared: Iterable[object] = ()) -> dict[str, Any]:
    """Deep-copies values, except for the `shared` objects and those that cannot be copied."""
    memo = {id(x): x for x in shared}
    copies = {}
    for name, value in values.items():
        try:
            # A failed copy must not leave half-built objects in the memo.
            extended = dict(memo)
            copies[name] = deepcopy(value, extended)
            memo = extended
        except TypeError, RuntimeError:
            # Some values cannot be copied, such as an open file or a tensor with an autograd graph.
            copies[name] = value
    return copies


def comparable_attributes(algo: PolicyAlgorithm) -> dict[str, object]:
    """Returns the attributes that differ from the class's defaults, converted by `plain`.

    Values that `plain` turns into None are not compared. The user's own objects and submodules are
    compared by their attributes.
    """
    values = {}
    for name, value in (attributes(algo) | user_modules(algo)).items():
        values[name] = plain(value)
        if values[name] is None and has_user_class(value):
            values[name] = plain(members(value))
    return {name: x for name, x in values.items() if x != plain(getattr(type(algo), name, None))}


def comparable_members(holder: object) -> dict[str, object]:
    """Returns an object's attributes, converted by `plain`."""
    return {name: plain(value) for name, value in members(holder).items()}


def differing_attributes(first: dict[str, Any], second: dict[str, Any]) -> list[str]:
    """Compares two results of `comparable_attributes`; names the attributes that differ."""
    names = sorted(first.keys() | second.keys())
    return [f"self.{x}" for x in names if first.get(x) != second.get(x)]


def plain(value: Any) -> object:
    """Converts a value to a form that `==` can compare.

    It handles strings, numbers, tensors, arrays and containers. Anything else becomes None.
    """
    if isinstance(value, str):
        return value
    if isinstance(value, Tensor):
        return local_shard(value).detach().double().numpy().tobytes()
    if isinstance(value, np.ndarray):
        return plain(value.tolist())
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | deque):
        return [*map(plain, value)]
    if isinstance(value, int | float | np.number | np.bool_):
        return repr(float(value))  # As a string, NaN equals itself.
    return frozenset(value) if isinstance(value, set) else None


def models(algo: PolicyAlgorithm) -> dict[str, nn.Module]:
    return {"": algo} | {f'frozen["{name}"]': model for name, model in algo.frozen.items()}


def copy_weights(algo: PolicyAlgorithm) -> Weights:
    """Copies the unsharded parameters of the algorithm and of its frozen models to the CPU.

    All ranks must call it.
    """
    weights: Weights = {}
    for owner, model in models(algo).items():
        reshard(model)
        full = collect_on_cpu(gather_parameters(model.named_parameters()), keep=True)
        for name, values in full.items():
            weights.setdefault(f"self.{owner or name.partition('.')[0]}", {})[name] = values
    return weights


def distance(first: dict[str, Tensor], second: dict[str, Tensor]) -> float:
    """Returns the Euclidean distance between two sets of weights."""
    return math.hypot(*(float((x - second[name]).double().norm()) for name, x in first.items()))


def global_random_state() -> bytes:
    return pickle.dumps((random.getstate(), np.random.get_state(), torch.get_rng_state().numpy()))


def random_state(algo: PolicyAlgorithm) -> bytes:
    """Serializes the global random state, and the algorithm's own Python and NumPy generators."""
    own = [x for x in attributes(algo).values() if isinstance(x, PLAIN_GENERATORS)]
    return global_random_state() + pickle.dumps(own)


class Snapshot:
    """A restorable copy of an algorithm's attributes and weights, for a single process."""

    def __init__(self, algo: PolicyAlgorithm) -> None:
        self.algo = algo
        self.attributes = copy_attributes(attributes(algo), algo)
        self.members = {x: copy_attributes(members(x), algo) for x in user_modules(algo).values()}
        self.tensors = {name: tensor.detach().clone() for name, tensor in self._tensors().items()}

    def _tensors(self) -> dict[tuple[str, str], Tensor]:
        return {
            (owner, name): tensor
            for owner, model in models(self.algo).items()
            for name, tensor in (*model.named_parameters(), *model.named_buffers())
        }

    def restore(self) -> None:
        for name in attributes(self.algo):
            del vars(self.algo)[name]
        vars(self.algo).update(copy_attributes(self.attributes, self.algo))
        for module, saved in self.members.items():
            for name in members(module):
                del vars(module)[name]
            vars(module).update(copy_attributes(saved, self.algo))
        for key, tensor in self._tensors().items():
            tensor.data = self.tensors.get(key, tensor).detach().clone()
