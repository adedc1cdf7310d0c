"""Gives import paths to the functions, classes and objects that are passed to `rlzoo.train`.

A run's configuration names its components by import path. An object without one, such as a lambda
or a nested function, gets a path under `rlzoo.records.local`. The code that needs these objects
keeps them alive with `owned_by`. This module only looks them up while they are alive.
"""

import inspect
import sys
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from rlzoo.utils.targets import MissingObject, is_routine


@dataclass(frozen=True, eq=False)
class Entry:
    """A user's object that was registered under an import path in `rlzoo.records.local`.

    Attributes:
        is_instance: whether the path resolves to a function that returns the object, instead of to
            the object itself.
    """

    thing: Any
    is_instance: bool = False

    def target(self) -> Any:
        """Returns the value that importing this entry's path gives."""
        if not self.is_instance:
            return self.thing

        def build() -> Any:
            return self.thing

        build.instance = self.thing  # type: ignore[attr-defined]
        return build

    def weak_reference(self) -> Callable[[], Entry | None]:
        """Returns a callable that gives an equal entry, or None after the object is freed.

        A function without a closure holds almost no memory, so it is kept alive for `rlzoo.load`.
        """
        if inspect.isfunction(self.thing) and not self.thing.__closure__:
            return lambda: self
        make_reference: Any = weakref.WeakMethod if inspect.ismethod(self.thing) else weakref.ref
        try:
            reference = make_reference(self.thing)
        except TypeError:
            # An object with `__slots__` cannot be weakly referenced. Reference this entry instead,
            # which lives as long as the run or data module that registered it.
            return weakref.ref(self)
        is_instance = self.is_instance

        def restore() -> Entry | None:
            thing = reference()
            return None if thing is None else Entry(thing, is_instance)

        return restore


# Maps the import path of an object to its entry.
Entries = dict[str, Entry]

# Holds the user's objects that got an import path in the active `owned_by` block. The dict of
# objects is wrapped in a list, which the block empties on exit. Otherwise, an event loop started in
# the block would keep the objects alive, because the loop copies the context.
_owner: ContextVar[Sequence[Entries]] = ContextVar("rlzoo_local_objects", default=())
# Maps each import path to a weak reference to the object that was last registered under it.
_latest: dict[str, Callable[[], Entry | None]] = {}
# Holds such references for each run of this program, since the paths of all runs are alike.
_by_run: dict[Path, dict[str, Callable[[], Entry | None]]] = {}


def __getattr__(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(name)
    return find_entry(f"{__name__}.{name}").target()


@contextmanager
def owned_by(entries: Entries) -> Iterator[Entries]:
    """Collects in `entries` the user's objects that are given an import path within the block.

    Within the block, they take precedence over objects of the same name from other runs.
    """
    owner = [entries]
    token = _owner.set(owner)
    try:
        yield entries
    finally:
        _owner.reset(token)
        owner.clear()


def add_entry(name: str, entry: Entry) -> str:
    """Registers an entry and returns its import path.

    Outside an `owned_by` block, the entry stays alive until another one takes its name.
    """
    # This module's own names, such as `inspect`, would hide the entry.
    path = f"{__name__}.{name}_" if name in globals() else f"{__name__}.{name}"
    if owner := _owner.get():
        owner[0][path] = entry
        _latest[path] = entry.weak_reference()
    else:
        _latest[path] = lambda: entry
    return path


def remember_run(run_dir: Path, entries: Entries) -> None:
    """Lets `entries_of_run` find a run's objects for as long as they are alive."""
    _by_run[run_dir.resolve()] = {path: entry.weak_reference() for path, entry in entries.items()}


def entries_of_run(run_dir: Path) -> Entries:
    references = _by_run.get(run_dir.resolve(), {})
    return {path: entry for path, reference in references.items() if (entry := reference())}


def names_another(name: str, thing: Any) -> bool:
    """Returns whether the active `owned_by` block has given `name` to a different object."""
    owner = _owner.get()
    entry = owner[0].get(f"{__name__}.{name}") if owner else None
    return entry is not None and entry.thing is not thing


def find_entry(path: str) -> Entry:
    owner = _owner.get()
    entry = owner[0].get(path) if owner else None
    if entry is None and path in _latest:
        entry = _latest[path]()
    if entry is None:
        raise MissingObject(
            f"{path} was passed to rlzoo.train as a Python object. It can't be loaded from the "
            "command line, and your script can only load it while the object or the returned run "
            "still exists. Call rlzoo.train again, or move it to a module and refer to it as "
            "module.NAME."
        )
    return entry


def is_local(path: Any) -> bool:
    """Returns whether a value is an import path under `rlzoo.records.local`."""
    return isinstance(path, str) and path.startswith(f"{__name__}.")


def object_at(path: str) -> Any:
    """Returns the object that `path_of` or `node` registered under `path`."""
    return find_entry(path).thing


def path_of(thing: Any, name: str = "") -> str:
    """Returns the import path of a function or class.

    One that cannot be imported is registered in this module, which gives it a path.

    Args:
        name: the name to register it under. If empty, the name of the object or of its type is
            used.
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
    """Returns an object's name if its import path works only in this program, else None."""
    if not is_local(path):
        return path.removeprefix("__main__.") if path.startswith("__main__.") else None
    thing = object_at(path)
    name = getattr(thing, "__name__", type(thing).__name__)
    return "a lambda" if name == "<lambda>" else name


def node(thing: Any, name: str) -> dict[str, Any]:
    """Returns a `_target_` config node for a user's class, function or instance.

    Instantiating the node builds the class, calls the function, or returns the instance.
    """
    if inspect.isclass(thing) or is_routine(thing):
        return {"_target_": path_of(thing, name)}
    return {"_target_": add_entry(name, Entry(thing, is_instance=True))}
