"""Undoes vLLM's changes to the classes of transformers, which the trainer also uses.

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
    def of(cls, kind: type) -> ClassState:
        return cls(kind.__bases__, dict(vars(kind)))


@contextmanager
def private_model_classes() -> Iterator[dict[type, type]]:
    """Undoes the changes that vLLM makes to transformers' model classes within this context.

    vLLM builds its model inside it. At the end, each class that got a new base class is restored.

    Yields:
        A dictionary that is filled at the end. It maps each restored class to a subclass that has
        vLLM's changes.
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
    """Restores a class, and returns a subclass of the same name that keeps vLLM's changes."""
    added_bases = [base for base in kind.__bases__ if base not in original.bases]
    changes = {
        name: value
        for name, value in vars(kind).items()
        if name not in original.attributes or value is not original.attributes[name]
    }
    # The `__new__` that vLLM 0.36 adds to the class is left in place. It is harmless, and CPython
    # could not instantiate the class if it were deleted.
    changes.pop("__new__", None)
    kind.__bases__ = original.bases
    for name in changes:
        if name in original.attributes:
            setattr(kind, name, original.attributes[name])
        else:
            delattr(kind, name)
    # The subclass gets its own copy of `forward`, because vLLM swaps that function's code for
    # compiled code during each pass. Without the copy, the swap would also affect models of the
    # original class that run in other threads.
    forward = changes.get("forward", inspect.getattr_static(kind, "forward"))
    changes["forward"] = copy_function(forward)
    # The subclass keeps the name and module, by which transformers looks up some model properties.
    return type(kind.__name__, (kind, *added_bases), changes | {"__module__": kind.__module__})


def copy_function(function: FunctionType) -> FunctionType:
    """Copies a function, keeping the same code object.

    vLLM uses the code object to recognize the function that it compiles.
    """
    copy = FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
    copy.__defaults__ = function.__defaults__
    copy.__kwdefaults__ = function.__kwdefaults__
    update_wrapper(copy, function)
    return copy


def replace_classes(model: nn.Module, subclasses: dict[type, type]) -> None:
    """Switches a model's modules to the subclasses that `private_model_classes` has created."""
    for module in model.modules():
        if type(module) in subclasses:
            module.__class__ = subclasses[type(module)]


@contextmanager
def unchanged_config_classes() -> Iterator[None]:
    """Restores transformers' mapping of model types to config classes when the context ends."""
    registered = CONFIG_MAPPING._extra_content
    original = dict(registered)
    try:
        yield
    finally:
        for kind in registered.values():
            # vLLM has changed the `model_type` of this transformers config class, so reset it.
            if kind.__module__.startswith("transformers."):
                kind.model_type = config_class_to_model_type(kind.__name__) or kind.model_type
        registered.clear()
        registered.update(original)
