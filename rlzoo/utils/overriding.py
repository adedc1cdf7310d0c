"""Tells whether a hook is overridden, by comparing it with that of the base class.

Where a class is defined does not matter: GRPO overrides `compute_advantages` as a user's class
does.
"""

import inspect
from typing import Any, TypeVar
from weakref import WeakSet

Definition = TypeVar("Definition")

_defaults: WeakSet[Any] = WeakSet()


def default_hooks(definition: Definition) -> Definition:
    """Declares a base class, with whose hooks those of its subclasses are compared.

    On a method, it declares an override that rlzoo may treat like the default. Such a method
    keeps all properties of the default that `overrides` is asked about this hook for.
    """
    _defaults.add(definition)
    return definition


def is_base_class(cls: type) -> bool:
    """Returns whether a class is declared as one, or is one that Lightning offers to subclass."""
    # Imported lazily: the command line checks its settings without PyTorch.
    from lightning import pytorch

    offered = (getattr(module, cls.__name__, None) for module in (pytorch, pytorch.callbacks))
    return cls in _defaults or cls in offered


def class_of(owner: object) -> type:
    return owner if isinstance(owner, type) else type(owner)


def default_hook(owner: object, hook: str) -> Any:
    """Returns the hook that an object or class has if no override counts; None if there is none."""
    for cls in class_of(owner).__mro__:
        method = vars(cls).get(hook)
        if (inspect.isfunction(method) and method in _defaults) or is_base_class(cls):
            return inspect.getattr_static(cls, hook, None)
    return None


def overrides(owner: object, hook: str) -> bool:
    """Returns whether an object or class has another hook than its base class."""
    return inspect.getattr_static(class_of(owner), hook, None) is not default_hook(owner, hook)


def added_classes(owner: object) -> list[type]:
    """Returns the classes of an object that its base class does not have, mixins included."""
    classes = class_of(owner).__mro__
    base = next(filter(is_base_class, classes), object)
    return [cls for cls in classes if cls not in base.__mro__]
