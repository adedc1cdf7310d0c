"""Former methods of `PolicyAlgorithm` that are functions: calls and overrides work, and warn."""

import pkgutil
import warnings
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

from rlzoo.compatibility.deprecation import OldNameWarning

Function = TypeVar("Function", bound=Callable[..., Any])


def moved_to(path: str, name: str | None = None) -> Callable[..., Any]:
    """A method that calls the function of this dotted name, which has `@honors_override`.

    Args:
        name: of the method; None is that of the function.
    """
    name = name or path.rpartition(".")[2]

    def method(algo: object, /, *args: Any, **kwargs: Any) -> Any:
        message = f"PolicyAlgorithm.{name}(...) is now {path}(algo, ...)."
        warnings.warn(message, OldNameWarning, stacklevel=2)
        return pkgutil.resolve_name(path).__wrapped__(algo, *args, **kwargs)

    return method


class MovedMethods:
    """What a program, or a subclass through `super()`, may still call."""

    begin_step = moved_to("rlzoo.loop.updates.begin_step")
    training_groups = moved_to("rlzoo.loop.updates.training_groups")
    credit = moved_to("rlzoo.loop.updates.compute_advantages", "credit")
    score = moved_to("rlzoo.loop.updates.compute_scores", "score")
    plan_updates = moved_to("rlzoo.loop.updates.make_updates", "plan_updates")
    training_flops = moved_to("rlzoo.algos.flops.training_flops")


def honors_override(name: str) -> Callable[[Function], Function]:
    """Calls an algorithm's own method of this name instead of the function, if it has one."""

    def decorate(function: Function) -> Function:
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

    return decorate
