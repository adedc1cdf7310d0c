"""Checks and records the named arguments of a data module, which are its attributes too."""

import inspect
import os
import re
from collections.abc import Mapping
from typing import Any

from rlzoo.errors import UserError
from rlzoo.values import leaves, validation_error

GROUP = "datamodule"  # of conf/, whose keys are these arguments
PIPELINES = {"none": False, "one_step": True}  # `prefetch` by the value of `pipeline=`
MAX_ITEMS = 16  # of a list that is a hyperparameter; a longer one has the rows of a data set
DESCRIPTION = re.compile(r"<\w+ \S+>")  # of an object, in hyperparameters


def attribute_parameters(data: Any, cls: type) -> dict[str, inspect.Parameter]:
    """The parameters of a constructor that it has stored as attributes of the same name."""
    parameters = inspect.signature(vars(cls)["__init__"]).parameters
    return {name: parameter for name, parameter in parameters.items() if name in vars(data)}


def take_dotted_arguments(data: Any, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Applies the settings that are arguments under their name on the command line, such as
    `datamodule.temperature`.

    Returns:
        The other settings.
    """
    others = dict(settings)
    if "pipeline" in others:
        pipeline = others.pop("pipeline")
        if pipeline not in PIPELINES:
            raise UserError(f"pipeline must be one of {', '.join(PIPELINES)}, got {pipeline!r}.")
        data.prefetch = PIPELINES[pipeline]
    if GROUP in others:
        others |= dict(leaves(others.pop(GROUP), GROUP))
    for key in [*others]:
        group, _, name = key.partition(".")
        if group == GROUP and name in vars(data):
            setattr(data, name, others.pop(key))
    return others


def check_arguments(data: Any, cls: type) -> None:
    """Converts paths and NumPy's numbers to plain values, and raises a UserError for a value that
    does not fit the annotation of its argument."""
    for name, parameter in attribute_parameters(data, cls).items():
        value = plain_value(getattr(data, name))
        setattr(data, name, value)
        if problem := validation_error(parameter.annotation, value):
            raise UserError(f"RolloutDataModule: {name} {problem}")


def plain_arguments(data: Any, cls: type, others: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of a data module as hyperparameters, which a checkpoint may hold.

    Args:
        others: the arguments that are no attributes.
    """
    names = attribute_parameters(data, cls).keys() - others.keys()
    arguments = dict(others) | {name: getattr(data, name) for name in sorted(names)}
    return {name: described(value) for name, value in arguments.items()}


def plain_value(value: Any) -> Any:
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    is_number = getattr(value, "shape", None) == ()
    return value.item() if is_number else value


def described(value: Any) -> Any:
    """A plain value as it is. An object becomes a text such as `<function my_reward>`, which the
    constructor refuses, so that `load_from_checkpoint` never replaces it by a default."""
    value = plain_value(value)
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, dict):
        return {str(key): described(item) for key, item in value.items()}
    if isinstance(value, list | tuple) and len(value) <= MAX_ITEMS:
        return [described(item) for item in value]
    return f"<{type(value).__name__} {getattr(value, '__name__', 'object')}>"


def is_described(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(is_described, value.values()))
    items = value if isinstance(value, list) and len(value) <= MAX_ITEMS else [value]
    return any(isinstance(item, str) and DESCRIPTION.fullmatch(item) for item in items)


def check_not_described(arguments: Mapping[str, Any]) -> None:
    """Raises a UserError for an argument that a checkpoint has only described."""
    for name, value in arguments.items():
        if is_described(value):
            raise UserError(
                f"{name}={value} was an object of the program, which a checkpoint cannot hold. Pass"
                f" it again: RolloutDataModule.load_from_checkpoint(FILE, {name}=...)."
            )
