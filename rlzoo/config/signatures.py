"""Imports the classes and functions that `_target_` names, and lists their arguments."""

import inspect
import re
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, NamedTuple

from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.introspection import VARIADIC, annotations_of, constructor_signature, is_checked
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.targets import is_known, target_of

# Hydra's special keys, which are not arguments of the target.
HYDRA = ("_target_", "_partial_", "_recursive_", "_convert_", "_args_")


class Signature(NamedTuple):
    """The arguments that a `_target_` accepts."""

    # Maps each argument's name to its annotation, or to Any if it has none.
    arguments: dict[str, Any]
    # Whether the target may also accept other names, through `**kwargs`.
    open: bool
    # The import paths of the class and its ancestors.
    classes: tuple[str, ...] = ()


def is_listed(path: str) -> bool:
    """Returns whether an import path counts as a built-in component, described in conf/.

    Every path in `KNOWN_PACKAGES` counts, with two exceptions: objects registered in
    `rlzoo.records.local`, and classes in the rlzoo package that no file of conf/ names.
    """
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
    """Returns the arguments that a config node's `_target_` accepts.

    They include the arguments that a class passes on to its parent as `**shared`.

    Raises:
        UserError: the target does not exist.
    """
    target = target_of(node)
    if isinstance(target, type):
        return class_signature(target)
    # If the user passed an object, the `_target_` is a wrapper from `rlzoo.records.local.node`,
    # which holds the object in `instance`.
    function = getattr(target, "instance", target)
    try:
        parameters = call_signature(function).parameters.values()
    except TypeError, ValueError:
        # Built-in functions may have no signature.
        return Signature({}, True)
    annotations = annotations_of(function) if inspect.isfunction(function) else {}
    names = [parameter.name for parameter in parameters if parameter.kind not in VARIADIC]
    return Signature({name: annotations.get(name, Any) for name in names}, takes_any(function))


def class_signature(cls: type) -> Signature:
    """Returns the constructor arguments of a class, with their type annotations.

    Each argument gets the first annotation found along the MRO.

    rlzoo's constructors count as passing `**kwargs` only to their parents. An unknown constructor
    with `**kwargs` may pass them anywhere, so its class counts as accepting any name.
    """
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
    """Returns whether a function has `**kwargs`."""
    parameters = call_signature(function).parameters.values()
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
