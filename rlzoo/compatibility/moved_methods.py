"""Former methods of `PolicyAlgorithm` that are functions: calls and overrides work, and warn."""

import pkgutil
import warnings
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

from rlzoo.compatibility.deprecation import OldNameWarning

Function = TypeVar("Function", bound=Callable[..., Any])


def moved_to(path: str) -> Callable[..., Any]:
    """A method that calls the function of this dotted name, which has `@honors_override`."""
    name = path.rpartition(".")[2]

    def method(algo: object, /, *args: Any, **kwargs: Any) -> Any:
        message = f"PolicyAlgorithm.{name}(...) is now {path}(algo, ...)."
        warnings.warn(message, OldNameWarning, stacklevel=2)
        return pkgutil.resolve_name(path).__wrapped__(algo, *args, **kwargs)

    return method


class MovedMethods:
    """What a program, or a subclass through `super()`, may still call."""

    begin_step = moved_to("rlzoo.loop.planning.begin_step")
    training_groups = moved_to("rlzoo.loop.planning.training_groups")
    credit = moved_to("rlzoo.loop.planning.credit")
    score = moved_to("rlzoo.loop.planning.score")
    plan_updates = moved_to("rlzoo.loop.planning.plan_updates")
    training_flops = moved_to("rlzoo.algos.flops.training_flops")


def honors_override(function: Function) -> Function:
    """Calls an algorithm's own method of the function's name instead, if it has one."""
    name = function.__name__

    @wraps(function)
    def call(algo: object, /, *args: Any, **kwargs: Any) -> Any:
        method = getattr(algo, name)
        if getattr(method, "__func__", None) is vars(MovedMethods)[name]:
            return function(algo, *args, **kwargs)
        warnings.warn(
            f"Overriding {type(algo).__name__}.{name} is deprecated. Use the hooks that"
            " help(PolicyAlgorithm) lists.",
            OldNameWarning,
            stacklevel=2,
        )
        return method(*args, **kwargs)

    return cast(Function, call)
