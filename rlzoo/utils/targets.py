"""Imports and calls the class or function that a config node names.

A node is a mapping with a `_target_` and the arguments for the call.
"""

import inspect
import pydoc
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from rlzoo.errors import UserError, describe_raised
from rlzoo.utils.overriding import effective_class

Node = Mapping[Any, Any]
IMPORT_PATH = r"\w+(?:\.\w+)+"
# The packages whose classes the files in conf/ refer to.
KNOWN_PACKAGES = ("rlzoo", "lightning", "torch", "transformers")


class MissingObject(UserError, AttributeError):
    """Raised by a module that can explain why it lacks an attribute.

    It is an AttributeError, since `pickle` and other libraries search all modules for a name.
    """


def refuse_missing_object(path: str) -> None:
    """Raises the `MissingObject` error of an import path, if any; pydoc and Hydra hide it."""
    module, _, name = path.rpartition(".")
    try:
        getattr(sys.modules.get(module), name)
    except AttributeError as error:
        if isinstance(error, MissingObject):
            raise


def is_node(value: Any) -> bool:
    return isinstance(value, Mapping) and "_target_" in value


def target_of(node: Node) -> Callable[..., Any]:
    """Imports the class or function that a config node's `_target_` names.

    Raises:
        UserError: the target does not exist or cannot be imported.
    """
    path = node["_target_"]
    reason = "there is no such class or function."
    try:
        target = pydoc.locate(path) if isinstance(path, str) else None
    except pydoc.ErrorDuringImport as error:
        target = None
        reason = f"{describe_raised(error.value or error)}."
    else:
        if target is None:
            refuse_missing_object(str(path))
            reason += missing_module_advice(str(path))
    if not callable(target):
        raise UserError(f"{path} cannot be imported: {reason}")
    return target


def missing_module_advice(path: str) -> str:
    """Returns a hint for an error message if Python cannot find the top-level module of `path`.

    Otherwise the result is an empty string.
    """
    module, _, name = path.partition(".")
    if not name or not module.isidentifier() or pydoc.locate(module) is not None:
        return ""
    return (
        f" Python can't find the module {module}. Run from the folder that contains it, or install"
        " it."
    )


def is_routine(value: object) -> bool:
    """Returns whether a value is a function or a method, but not a `partial`.

    In Python 3.14, `inspect.isroutine` also accepts a `partial`, which has no name.
    """
    return inspect.isroutine(value) and not isinstance(value, partial)


def is_kind(target: object, kind: type) -> bool:
    return isinstance(target, type) and issubclass(target, kind)


def ancestors(target: str | type) -> list[str]:
    """Returns the names of a class and its ancestors. The class may be given as an import path.

    An empty subclass is left out, since its name says nothing about it.
    """
    cls = target_of({"_target_": target}) if isinstance(target, str) else target
    return [base.__name__ for base in effective_class(cls).__mro__] if isinstance(cls, type) else []


def build(node: Node, /, *args: Any, **kwargs: Any) -> Any:
    """Calls Hydra's `instantiate`, but re-raises a constructor's UserError without wrapping it."""
    # Imported lazily, so that Hydra is not loaded by programs that pass Python objects in place of
    # config nodes.
    from hydra.errors import InstantiationException
    from hydra.utils import instantiate

    try:
        return instantiate(node, *args, **kwargs)
    except InstantiationException as error:
        cause = error.__cause__
        while isinstance(cause, InstantiationException):
            cause = cause.__cause__
        if isinstance(cause, UserError):
            raise cause from None
        if isinstance(cause, ImportError) and isinstance(cause.__cause__, ModuleNotFoundError):
            refuse_missing_object(cause.__cause__.name or "")
        raise


def is_known(path: str) -> bool:
    """Returns whether an import path is in rlzoo or in another library that conf/ refers to."""
    return path.partition(".")[0] in KNOWN_PACKAGES


def is_users_target(path: object) -> bool:
    """Returns whether an import path names a component that the user has brought.

    Lightning's loggers count as such, since rlzoo has its own.
    """
    added = ("rlzoo.records.local.", "lightning.pytorch.loggers.", "lightning.fabric.loggers.")
    return not is_known(str(path)) or str(path).startswith(added)
