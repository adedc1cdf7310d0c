"""Detects whether a hook is overridden, by comparing it with the base class's method.

It does not matter where a class is defined: GRPO overrides `compute_advantages` just as a user's
class would.
"""

import inspect
from typing import Any
from weakref import WeakSet

_defaults: WeakSet[Any] = WeakSet()


def default_hooks[Definition](definition: Definition) -> Definition:
    """Marks a class as a base class, so that `overrides` treats its hooks as the defaults.

    On a method, it marks an override that rlzoo may treat as the default. Such a method must keep
    every property of the default hook that the callers of `overrides` rely on.
    """
    _defaults.add(definition)
    return definition


def is_base_class(cls: type) -> bool:
    """Returns whether a class is marked with `default_hooks`, or is a Lightning base class."""
    # Imported lazily: the command line checks its settings without PyTorch.
    from lightning import pytorch

    offered = (getattr(module, cls.__name__, None) for module in (pytorch, pytorch.callbacks))
    return cls in _defaults or cls in offered


def class_of(owner: object) -> type:
    return owner if isinstance(owner, type) else type(owner)


def default_hook(owner: object, hook: str) -> Any:
    """Returns the default implementation of a hook for an object or class, or None."""
    for cls in class_of(owner).__mro__:
        method = vars(cls).get(hook)
        if (inspect.isfunction(method) and method in _defaults) or is_base_class(cls):
            return inspect.getattr_static(cls, hook, None)
    return None


def overrides(owner: object, hook: str) -> bool:
    """Returns whether an object or class overrides a hook of its base class."""
    return inspect.getattr_static(class_of(owner), hook, None) is not default_hook(owner, hook)


def added_classes(owner: object) -> list[type]:
    """Returns the classes in an object's MRO that are not in its base class's MRO."""
    classes = class_of(owner).__mro__
    base = next(filter(is_base_class, classes), object)
    return [cls for cls in classes if cls not in base.__mro__]


def effective_class(owner: object) -> type:
    """Returns the class of an object, or its nearest ancestor that is not an empty subclass.

    Use it where `isinstance` would be wrong, because something holds only for an unchanged class.
    """
    cls = class_of(owner)
    while len(cls.__bases__) == 1 and cls.__bases__ != (object,) and not has_members(cls):
        (cls,) = cls.__bases__
    return cls


def has_members(cls: type) -> bool:
    """Returns whether a class's body defines anything but a docstring."""
    # Python itself adds values such as `__module__`, and two for abstract classes and protocols.
    return any(
        callable(value) if name.startswith("__") else name not in ("_abc_impl", "_is_protocol")
        for name, value in vars(cls).items()
    )
