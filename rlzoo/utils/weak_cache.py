"""A cache that does not keep its keys alive."""

from collections.abc import Callable
from functools import wraps
from typing import Any, cast
from weakref import WeakKeyDictionary


def weak_cache[Function: Callable[..., Any]](function: Function) -> Function:
    """Works like `functools.cache`, but drops a result when its first argument is freed.

    Only positional arguments are supported. The result must not refer to the first argument.
    """
    caches: WeakKeyDictionary[Any, dict[tuple[Any, ...], Any]] = WeakKeyDictionary()

    @wraps(function)
    def cached(owner: Any, /, *arguments: Any) -> Any:
        try:
            results = caches.setdefault(owner, {})
        except TypeError:
            # The first argument cannot be weakly referenced, so the result of this call is not
            # cached.
            results = {}
        if arguments not in results:
            results[arguments] = function(owner, *arguments)
        return results[arguments]

    return cast(Function, cached)
