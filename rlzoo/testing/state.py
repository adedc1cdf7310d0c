"""Copies, compares and restores what an algorithm keeps between the calls of its hooks."""

import math
import pickle
import random
from collections import deque
from copy import deepcopy
from typing import Any

import numpy as np
import torch
from lightning import LightningModule
from torch import Tensor, nn

from rlzoo.algos import PolicyAlgorithm
from rlzoo.models.gather import collect_on_cpu, gather_parameters, local_shard, reshard
from rlzoo.utils.overriding import added_classes

PLAIN_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState)
GENERATORS = (*PLAIN_GENERATORS, torch.Generator)
OF_LIGHTNING = frozenset(vars(LightningModule()))
Weights = dict[str, dict[str, Tensor]]  # by the attribute of the algorithm, then by name


def attributes(algo: PolicyAlgorithm) -> dict[str, Any]:
    """The settings and the state of an algorithm, without its models and rlzoo's objects."""
    own_modules = {cls.__module__ for cls in added_classes(algo)}

    def is_state(value: object) -> bool:
        module = type(value).__module__
        return module in own_modules or not module.startswith("rlzoo.")

    return {name: x for name, x in vars(algo).items() if name not in OF_LIGHTNING and is_state(x)}


def copy_attributes(values: dict[str, Any], algo: PolicyAlgorithm) -> dict[str, Any]:
    """Deep copies that refer to the same models. What cannot be copied stays the same object."""
    shared = (algo.trainer, *algo.modules(), *algo.parameters(), *algo.frozen.values())
    memo = {id(x): x for x in shared}
    copies = {}
    for name, value in values.items():
        try:
            copies[name] = deepcopy(value, dict(memo))
        except (TypeError, RuntimeError):  # an open file, or a tensor with a graph
            copies[name] = value
    return copies


def comparable_attributes(algo: PolicyAlgorithm) -> dict[str, object]:
    """The `plain` values of the attributes that differ from those of the class."""
    values = {name: plain(value) for name, value in attributes(algo).items()}
    return {name: x for name, x in values.items() if x != plain(getattr(type(algo), name, None))}


def differing_attributes(first: dict[str, Any], second: dict[str, Any]) -> list[str]:
    """The names in which two results of `comparable_attributes` differ."""
    names = sorted(first.keys() | second.keys())
    return [f"self.{x}" for x in names if first.get(x) != second.get(x)]


def plain(value: Any) -> object:
    """A value that `==` can compare; None for an object of an unknown class."""
    if isinstance(value, Tensor):
        return local_shard(value).detach().double().numpy().tobytes()
    if isinstance(value, np.ndarray):
        return plain(value.tolist())
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | deque):
        return [*map(plain, value)]
    if isinstance(value, int | float | np.number):
        return repr(float(value))  # NaN equals itself
    return frozenset(value) if isinstance(value, set) else None


def models(algo: PolicyAlgorithm) -> dict[str, nn.Module]:
    return {"": algo} | {f'frozen["{name}"]': model for name, model in algo.frozen.items()}


def copy_weights(algo: PolicyAlgorithm) -> Weights:
    """The full parameters of the algorithm and of its frozen models; collective."""
    weights: Weights = {}
    for owner, model in models(algo).items():
        reshard(model)
        full = collect_on_cpu(gather_parameters(model.named_parameters()), keep=True)
        for name, values in full.items():
            weights.setdefault(f"self.{owner or name.partition('.')[0]}", {})[name] = values
    return weights


def distance(first: dict[str, Tensor], second: dict[str, Tensor]) -> float:
    """The Euclidean distance between two sets of weights."""
    return math.hypot(*(float((x - second[name]).double().norm()) for name, x in first.items()))


def global_random_state() -> bytes:
    return pickle.dumps((random.getstate(), np.random.get_state(), torch.get_rng_state().numpy()))


def random_state(algo: PolicyAlgorithm) -> bytes:
    """Of the global generators, and of the algorithm's own ones of Python and NumPy."""
    own = [x for x in attributes(algo).values() if isinstance(x, PLAIN_GENERATORS)]
    return global_random_state() + pickle.dumps(own)


class Snapshot:
    """The attributes and weights of an algorithm in one process."""

    def __init__(self, algo: PolicyAlgorithm) -> None:
        self.algo = algo
        self.attributes = copy_attributes(attributes(algo), algo)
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
        for key, tensor in self._tensors().items():
            tensor.data = self.tensors.get(key, tensor).detach().clone()
