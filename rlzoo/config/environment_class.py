"""Imports `environment.target`, and checks that it is what TRL takes as `environment_factory`."""

import inspect
from collections.abc import Mapping
from functools import partial
from typing import Any

from rlzoo.errors import UserError
from rlzoo.targets import target_of

METHODS = (
    "An environment is a class with reset(self, **row), which gets the columns of the data and may"
    " return text for the question; with public methods, which the policy calls as tools and which"
    " have type annotations and a docstring; and optionally with get_reward(self)."
)


def import_path(path: str) -> Any:
    """The function or class at an import path."""
    try:
        return target_of({"_target_": path})
    except UserError as error:
        is_elsewhere = path.startswith("__main__.")
        fix = " Move it from the program that defines it to a module." if is_elsewhere else ""
        raise UserError(f"environment: {error}{fix}") from error


def tool_name(tool: Any) -> str:
    """The name by which the policy calls a function, a `partial` or a callable object."""
    default = tool_name(tool.func) if isinstance(tool, partial) else type(tool).__name__
    return str(getattr(tool, "__name__", default))


def check_environment_class(target: Any) -> None:
    """Raises a UserError that names the methods of an environment if `target` cannot create one."""
    if isinstance(target, Mapping):
        raise UserError(
            "environment is a dictionary of several environments, which is not supported. Pass one"
            " class whose reset(**row) reads the column `environment`."
        )
    if not callable(target):
        raise UserError(
            f"environment is an object of {type(target).__name__}, but each response needs its"
            f" own. Pass the class, or a function that creates one. {METHODS}"
        )
    if inspect.isclass(target) and _is_for_gymnasium(target):
        raise UserError(
            f"environment={target.__name__} has the methods reset and step of Gymnasium, which"
            f" rlzoo does not call. Wrap it in a class whose tool calls step. {METHODS}"
        )


def _is_for_gymnasium(target: Any) -> bool:
    """Whether a class has `step`, and a `reset` that takes no row or an action without a type."""
    if not (hasattr(target, "reset") and inspect.isfunction(getattr(target, "step", None))):
        return False
    try:
        inspect.signature(target.reset).bind_partial(question="", answer="", prompt=[])
    except TypeError:
        return True
    _, *arguments = inspect.signature(target.step).parameters.values()
    return any(argument.annotation is argument.empty for argument in arguments)
