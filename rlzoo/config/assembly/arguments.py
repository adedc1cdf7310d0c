"""Checks and records the constructor arguments that a data module keeps as attributes."""

import inspect
from collections.abc import Mapping
from typing import Any

from rlzoo.errors import UserError
from rlzoo.redaction import without_passwords
from rlzoo.utils import introspection
from rlzoo.utils.plain_values import described, is_described, leaves
from rlzoo.utils.signatures import call_signature

# The config group in conf/ whose keys are the data module's arguments.
GROUP = "datamodule"
# Maps each value of the setting `pipeline=` to the data module's `prefetch` argument.
PIPELINES = {"none": False, "one_step": True}


def attribute_parameters(data: Any, cls: type) -> dict[str, inspect.Parameter]:
    """Returns the constructor parameters that `data` stores as attributes of the same name."""
    parameters = call_signature(vars(cls)["__init__"]).parameters
    return {name: parameter for name, parameter in parameters.items() if name in vars(data)}


def take_dotted_arguments(data: Any, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Applies settings such as `datamodule.KEY` and `pipeline` to the data module's attributes.

    For example, `datamodule.temperature` sets `data.temperature`.

    Returns:
        The remaining settings.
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
    """Validates and converts the data module's constructor arguments, and saves them on it.

    `constructor_arguments` returns the recorded values later.

    The values are read from the attributes, because `take_dotted_arguments` may have changed them.
    """
    given = {name: getattr(data, name) for name in attribute_parameters(data, cls)}
    attributes = introspection.check_arguments(cls, vars(cls)["__init__"], given)
    vars(data).update(attributes)
    for constructor, arguments in reversed([*introspection.running_calls(data)]):
        is_own = constructor is vars(cls)["__init__"]
        introspection.record_arguments(data, arguments | attributes if is_own else arguments)


def plain_arguments(data: Any, cls: type, others: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a data module's arguments as plain hyperparameters that a checkpoint can store.

    Args:
        others: further arguments, such as the components as the user passed them. They take
            precedence over attributes of the same name.
    """
    names = attribute_parameters(data, cls).keys() - others.keys()
    arguments = dict(others) | {name: getattr(data, name) for name in sorted(names)}
    return {name: without_passwords(described(value)) for name, value in arguments.items()}


def check_not_described(arguments: Mapping[str, Any]) -> None:
    """Raises a UserError if an argument is placeholder text instead of the real object.

    A checkpoint cannot store objects, so it holds a text such as `<function my_reward>`.
    """
    for name, value in arguments.items():
        if is_described(value):
            raise UserError(
                f"{name}={value} was a Python object, which can't be saved in a checkpoint. Pass "
                f"it again: RolloutDataModule.load_from_checkpoint(FILE, {name}=...)."
            )
