"""Undoes what vLLM changes in the classes of transformers, which the trainer uses too.

vLLM runs some families, such as Olmo 3 and SmolLM3, with the model class of transformers, and
replaces its `__init__` and `__call__` by methods that only work inside vLLM. It also registers
configuration classes of its own in place of those of transformers.
"""

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from functools import update_wrapper
from types import FunctionType
from typing import Any, NamedTuple

from torch import nn
from transformers import CONFIG_MAPPING, PreTrainedModel
from transformers.models.auto.configuration_auto import config_class_to_model_type


class ClassState(NamedTuple):
    bases: tuple[type, ...]
    attributes: dict[str, Any]

    @classmethod
    def of(cls, kind: type) -> "ClassState":
        return cls(kind.__bases__, dict(vars(kind)))


@contextmanager
def private_model_classes() -> Iterator[dict[type, type]]:
    """Context for building a model of vLLM. At its end, each model class of transformers that got
    another base is as it was.

    Yields:
        A dictionary that then has, for each of these classes, a subclass with vLLM's changes.
    """
    originals = {kind: ClassState.of(kind) for kind in all_subclasses(PreTrainedModel)}
    subclasses: dict[type, type] = {}
    try:
        yield subclasses
    finally:
        for kind, original in originals.items():
            if kind.__bases__ != original.bases:
                subclasses[kind] = move_changes_to_subclass(kind, original)


def all_subclasses(kind: type) -> Iterator[type]:
    subclasses: list[type] = kind.__subclasses__()
    for subclass in subclasses:
        yield subclass
        yield from all_subclasses(subclass)


def move_changes_to_subclass(kind: type, original: ClassState) -> type:
    """Restores a class, and returns a subclass of the same name that behaves as it did."""
    added_bases = [base for base in kind.__bases__ if base not in original.bases]
    changes = {
        name: value
        for name, value in vars(kind).items()
        if name not in original.attributes or value is not original.attributes[name]
    }
    # vLLM 0.36 adds a harmless `__new__`. After its deletion, CPython could not build the class.
    changes.pop("__new__", None)
    kind.__bases__ = original.bases
    for name in changes:
        if name in original.attributes:
            setattr(kind, name, original.attributes[name])
        else:
            delattr(kind, name)
    # vLLM swaps the code of `forward` for compiled code during each of its passes, while a model of
    # the original class may run in another thread.
    forward = changes.get("forward", inspect.getattr_static(kind, "forward"))
    changes["forward"] = copy_function(forward)
    # transformers looks up some properties of a model by the name and the module of its class.
    return type(kind.__name__, (kind, *added_bases), changes | {"__module__": kind.__module__})


def copy_function(function: FunctionType) -> FunctionType:
    """Returns another function with the same code object, by which vLLM knows what it compiles."""
    copy = FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
    copy.__defaults__ = function.__defaults__
    copy.__kwdefaults__ = function.__kwdefaults__
    update_wrapper(copy, function)
    return copy


def replace_classes(model: nn.Module, subclasses: dict[type, type]) -> None:
    """Makes the modules of a model instances of the subclasses of `private_model_classes`."""
    for module in model.modules():
        if type(module) in subclasses:
            module.__class__ = subclasses[type(module)]


@contextmanager
def unchanged_config_classes() -> Iterator[None]:
    """Context after which each model type has the configuration class that it had before."""
    registered = CONFIG_MAPPING._extra_content
    original = dict(registered)
    try:
        yield
    finally:
        for kind in registered.values():
            if kind.__module__.startswith("transformers."):  # vLLM gives it another model type
                kind.model_type = config_class_to_model_type(kind.__name__) or kind.model_type
        registered.clear()
        registered.update(original)
