"""The warning for deprecated names, and helpers for renamed attributes and arguments."""

import sys
import warnings
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., Any])


class OldNameWarning(DeprecationWarning):
    """A program has used a name that has since been renamed."""


def show_warnings() -> None:
    """Shows the warnings about old names, which Python would hide from command-line users."""
    if not sys.warnoptions:
        warnings.simplefilter("default", OldNameWarning)


def renamed_attribute(new: str) -> property:
    """Returns a property for a renamed attribute: it warns, then reads the attribute `new`."""

    def read(instance: object) -> Any:
        name = f"{type(instance).__name__}.{new}"
        warnings.warn(f"An attribute was renamed: use {name}.", OldNameWarning, stacklevel=2)
        return getattr(instance, new)

    return property(read)


def renamed_arguments(**names: str | None) -> Callable[[Function], Function]:
    """Lets a function or class accept old argument names (`old="new"`), with a warning.

    `old=None` marks an argument that has no effect any more.
    """

    def decorate(function: Function) -> Function:
        if isinstance(function, type):
            function.__init__ = decorate(function.__init__)  # type: ignore[misc]
            return function

        @wraps(function)
        def call(*args: Any, **settings: Any) -> Any:
            for old in names.keys() & settings.keys():
                new = names[old]
                value = settings.pop(old)
                change = f"is now {new}" if new else "has no effect"
                warnings.warn(f"The argument {old} {change}.", OldNameWarning, stacklevel=2)
                settings |= {new: value} if new else {}
            return function(*args, **settings)

        return cast(Function, call)

    return decorate
