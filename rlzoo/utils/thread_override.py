"""Replaces a library's function for the current thread only."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from types import ModuleType
from typing import Any

from rlzoo.utils.private_names import require_private


class ThreadOverride:
    """Lets a thread replace a module's function while all other threads keep calling the original.

    The module gets the original function back when the last replacement ends.
    """

    def __init__(self, module: ModuleType, name: str) -> None:
        self.module = module
        self.name = name
        self._lock = threading.Lock()
        self._num_blocks = 0
        self._original: Any = None
        self._thread = threading.local()

    @contextmanager
    def replaced_by(self, replacement: Callable[..., Any]) -> Iterator[None]:
        """Redirects this thread's calls of the function to `replacement` during the block.

        `replacement` gets the original function as its first argument.
        """
        outer = getattr(self._thread, "replacement", None)
        self._install()
        try:
            self._thread.replacement = replacement
            yield
        finally:
            self._thread.replacement = outer
            self._uninstall()

    def _install(self) -> None:
        require_private(self.module, self.name, self.module.__name__.partition(".")[0])
        with self._lock:
            if self._num_blocks == 0:
                self._original = getattr(self.module, self.name)
                setattr(self.module, self.name, self._dispatcher(self._original))
            self._num_blocks += 1

    def _uninstall(self) -> None:
        with self._lock:
            self._num_blocks -= 1
            if self._num_blocks == 0:
                setattr(self.module, self.name, self._original)

    def _dispatcher(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def dispatch(*args: Any, **kwargs: Any) -> Any:
            replacement = getattr(self._thread, "replacement", None)
            if replacement is None:
                return original(*args, **kwargs)
            return replacement(original, *args, **kwargs)

        return dispatch
