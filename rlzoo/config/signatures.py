"""Imports the classes and functions that `_target_` names, and tells which arguments they take."""

import inspect
import re
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, NamedTuple

from rlzoo.config.folder import conf_dir
from rlzoo.utils.introspection import VARIADIC, annotations_of, constructor_signature, is_checked
from rlzoo.utils.targets import target_of

HYDRA = ("_target_", "_partial_", "_recursive_", "_convert_", "_args_")  # Hydra's own keys
KNOWN_PACKAGES = ("rlzoo", "lightning", "torch", "transformers")  # whose classes conf/ names


class Signature(NamedTuple):
    """Arguments of a `_target_`."""

    arguments: dict[str, Any]  # annotation by name; Any if there is none
    open: bool  # whether it may take other names too
    classes: tuple[str, ...] = ()  # dotted names of the class, and of its ancestors


def is_known(path: str) -> bool:
    """Whether an import path leads into rlzoo or a library that conf/ names."""
    return path.partition(".")[0] in KNOWN_PACKAGES


def is_listed(path: str) -> bool:
    """Returns whether conf/ describes what a known import path names. A class in rlzoo's package
    that no file of conf/ names is treated like a user's."""
    name = path.rpartition(".")[2]
    is_new_class = path.startswith("rlzoo.") and name[:1].isupper() and name not in listed_classes()
    return is_known(path) and ".local." not in path and not is_new_class


@cache
def listed_classes() -> frozenset[str]:
    texts = (file.read_text("utf-8") for file in conf_dir().rglob("*.yaml"))
    names = {name for text in texts for name in re.findall(r"\brlzoo\.[\w.]*?([A-Z]\w*)", text)}
    return frozenset({"PolicyAlgorithm", *names})


def class_path(cls: type) -> str:
    return f"{cls.__module__}.{cls.__name__}"


def signature_of(node: Mapping[str, Any]) -> Signature:
    """The arguments of a node's `_target_`, with those that it passes on as `**shared`.

    Raises:
        UserError: the target does not exist.
    """
    target = target_of(node)
    if isinstance(target, type):
        return class_signature(target)
    function = getattr(target, "instance", target)  # see `rlzoo.config.local.node`
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # built-in functions have none
        return Signature({}, True)
    annotations = annotations_of(function) if inspect.isfunction(function) else {}
    names = [parameter.name for parameter in parameters if parameter.kind not in VARIADIC]
    return Signature({name: annotations.get(name, Any) for name in names}, takes_any(function))


def class_signature(cls: type) -> Signature:
    """An argument has the first annotation that there is. rlzoo's constructors pass `**kwargs` to
    their parents alone; those of others may pass them anywhere."""
    owners = [base for base in cls.__mro__[:-1] if "__init__" in vars(base)]
    annotations: dict[str, Any] = {}
    is_open = False
    for owner in owners:
        constructor = vars(owner)["__init__"]
        if inspect.isfunction(constructor):
            annotations = annotations_of(constructor) | annotations
        if not takes_any(constructor):
            break
        path = class_path(owner)
        is_own = is_checked(constructor) or (path.startswith("rlzoo.") and is_listed(path))
        is_open = is_open or not is_own
    parameters = constructor_signature(cls).parameters.values()
    names = [parameter.name for parameter in parameters if parameter.kind not in VARIADIC]
    classes = tuple(map(class_path, cls.__mro__[:-1]))
    return Signature({name: annotations.get(name, Any) for name in names}, is_open, classes)


def takes_any(function: Callable[..., Any]) -> bool:
    """Whether a function has `**kwargs`."""
    parameters = inspect.signature(function).parameters.values()
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
