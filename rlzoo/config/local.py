"""Functions, classes and other objects that a program passed to `rlzoo.train`.

The configuration of a run names its parts by import path. An object that has none, such as a
lambda or a function inside another one, gets a path in `rlzoo.config.local`. Whatever needs the
objects owns them, by `owned_by`; this module only finds them for as long as they live.
"""

import inspect
import sys
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from importlib import import_module
from typing import Any

from rlzoo.errors import UserError
from rlzoo.utils.targets import is_routine


@dataclass(frozen=True, eq=False)
class Entry:
    """An object with a path in this module.

    Attributes:
        is_instance: whether the path names a function that returns the object.
    """

    thing: Any
    is_instance: bool = False

    def target(self) -> Any:
        """What importing the path gives."""
        if not self.is_instance:
            return self.thing

        def build() -> Any:
            return self.thing

        build.instance = self.thing  # type: ignore[attr-defined]
        return build

    def weak_reference(self) -> Callable[[], "Entry | None"]:
        """A function that returns an equal entry, or None once the object is freed.

        A function that captures no variable holds nothing of size, and stays for `rlzoo.load`.
        """
        if inspect.isfunction(self.thing) and not self.thing.__closure__:
            return lambda: self
        make_reference: Any = weakref.WeakMethod if inspect.ismethod(self.thing) else weakref.ref
        try:
            reference = make_reference(self.thing)
        except TypeError:  # an object with `__slots__` is found for as long as its owner lives
            return weakref.ref(self)
        is_instance = self.is_instance

        def restore() -> Entry | None:
            thing = reference()
            return None if thing is None else Entry(thing, is_instance)

        return restore


# Maps the import path of an object to its entry.
Entries = dict[str, Entry]

# A list with the entries of the open `owned_by`, which empties it at its end. An event loop that
# starts in the block keeps a copy of the context, and would keep the objects too.
_owner: ContextVar[Sequence[Entries]] = ContextVar("rlzoo_local_objects", default=())
_latest: dict[str, Callable[[], Entry | None]] = {}  # the last object that was given each path


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(name)
    return find_entry(f"{__name__}.{name}").target()


@contextmanager
def owned_by(entries: Entries) -> Iterator[Entries]:
    """Adds the objects that get a path in the block to `entries`. In the block, these come before
    the objects that other runs have passed under the same names."""
    owner = [entries]
    token = _owner.set(owner)
    try:
        yield entries
    finally:
        _owner.reset(token)
        owner.clear()


def add_entry(name: str, entry: Entry) -> str:
    """Returns the path of the entry. One without an owner stays until another takes its name."""
    path = f"{__name__}.{name}"
    if owner := _owner.get():
        owner[0][path] = entry
        _latest[path] = entry.weak_reference()
    else:
        _latest[path] = lambda: entry
    return path


def find_entry(path: str) -> Entry:
    owner = _owner.get()
    entry = owner[0].get(path) if owner else None
    if entry is None and path in _latest:
        entry = _latest[path]()
    if entry is None:
        raise UserError(
            f"{path} was passed to rlzoo.train as an object of a program, so the command line"
            " cannot load it, and the program only while it has the object or the returned run."
            " Call rlzoo.train again, or move it to a module and name it as module.NAME."
        )
    return entry


def is_local(path: Any) -> bool:
    """Whether a value is the import path of an object of this program."""
    return isinstance(path, str) and path.startswith(f"{__name__}.")


def object_at(path: str) -> Any:
    """The object that has a path of `path_of` or of `node`."""
    return find_entry(path).thing


def path_of(thing: Any, name: str = "") -> str:
    """The import path of a function or class; one under `rlzoo.config.local` if it has none.

    Args:
        name: for an object without a `__qualname__`.
    """
    module = getattr(thing, "__module__", None) or ""
    qualified = getattr(thing, "__qualname__", "")
    if qualified and "<" not in qualified and module in sys.modules:
        value: Any = import_module(module)
        for part in qualified.split("."):
            value = getattr(value, part, None)
        if value is thing:
            return f"{module}.{qualified}"
    name = name or qualified.rpartition(".")[2].strip("<>") or type(thing).__name__
    return add_entry(name, Entry(thing))


def name_in_program(path: str) -> str | None:
    """The name of an object that only this program has; None if others can import it."""
    if not is_local(path):
        return path.removeprefix("__main__.") if path.startswith("__main__.") else None
    thing = object_at(path)
    name = getattr(thing, "__name__", type(thing).__name__)
    return "a lambda" if name == "<lambda>" else name


def node(thing: Any, name: str) -> dict[str, Any]:
    """A configuration node that builds a class, calls a function, or returns an instance."""
    if inspect.isclass(thing) or is_routine(thing):
        return {"_target_": path_of(thing, name)}
    return {"_target_": add_entry(name, Entry(thing, is_instance=True))}
