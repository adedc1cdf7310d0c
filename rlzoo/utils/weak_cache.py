"""A cache that does not keep its keys alive."""

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary

Function = TypeVar("Function", bound=Callable[..., Any])


def weak_cache(function: Function) -> Function:
    """Like `functools.cache` for positional arguments, but a result is dropped together with the
    first argument. The result must not refer to that argument."""
    caches: WeakKeyDictionary[Any, dict[tuple[Any, ...], Any]] = WeakKeyDictionary()

    @wraps(function)
    def cached(owner: Any, /, *arguments: Any) -> Any:
        try:
            results = caches.setdefault(owner, {})
        except TypeError:  # Python cannot refer to it weakly
            results = {}
        if arguments not in results:
            results[arguments] = function(owner, *arguments)
        return results[arguments]

    return cast(Function, cached)
