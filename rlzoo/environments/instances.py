"""Creates and reuses the instances of an environment class.

Classes written for TRL expect this: TRL constructs few instances and resets them often.
"""

import io
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from operator import length_hint
from random import Random
from typing import Any

import numpy as np

from rlzoo.errors import UserError
from rlzoo.rewards.calling import close

CONTAINERS = {list, set, dict, deque, defaultdict, Counter, OrderedDict, np.ndarray}
# Attribute values of these types are copied and restored when an instance is reused.
DATA = {
    *(type(None), bool, int, float, str, bytes, tuple, frozenset, *CONTAINERS),
    *(Random, np.random.Generator, np.random.PCG64),
}
# When an environment instance is reused, containers with more elements than this are not copied and
# restored.
MAX_COPIED = 10_000


class Instances:
    """A pool of environment instances. It reuses the instances that have no `close` method.

    Such an instance may hold a connection that the pool has no way to close.

    A reused instance gets back the numbers, strings and containers that it had when it was new, so
    that an episode does not depend on earlier ones. The contents of a container are not restored if
    all instances share it, or if it has more than `MAX_COPIED` elements.
    """

    def __init__(self, target: Callable[[], Any], name: str) -> None:
        self.target = target
        self.name = name
        self.idle: list[Any] = []
        # The initial state of each reusable instance, keyed by the instance's `id`.
        self.states: dict[int, State] = {}
        # The lists, dicts and other containers that all objects of the environment class share,
        # keyed by `id`; see `find_shared`.
        self.shared: dict[int, Any] | None = None

    def take(self) -> Any:
        try:
            instance = self.idle.pop()
        except IndexError:
            return self.create()
        self.states[id(instance)].restore(instance)
        return instance

    def create(self) -> Any:
        instance = self.target()
        if not callable(getattr(instance, "reset", None)):
            raise UserError(
                f"environment.target={self.name} has no method reset(**row), which starts an"
                " episode. Add one; it may return None."
            )
        if not callable(getattr(instance, "close", None)):
            if self.shared is None:
                self.shared = self.find_shared(instance)
            self.states[id(instance)] = State(instance, self.shared)
        return instance

    def find_shared(self, instance: Any) -> dict[int, Any]:
        """Finds the containers that two instances of the environment class share.

        These are lists, dicts etc. The result is keyed by their `id`.
        """
        containers = State(instance, {}).containers
        if not containers:
            return {}
        other = self.target()
        shared = {key: x for key, x in State(other, {}).containers.items() if key in containers}
        self.states[id(other)] = State(other, shared)
        self.idle.append(other)
        return shared

    def give_back(self, instance: Any, failed: bool = False) -> None:
        """Returns an instance to the pool, or closes it if it cannot be reused.

        An instance that has failed is never reused, since it may have lost its connection or may
        still be running a call.
        """
        if id(instance) in self.states and not failed:
            self.idle.append(instance)
        else:
            self.states.pop(id(instance), None)
            close(instance)


class State(pickle.Pickler):
    """A snapshot of an environment instance's attributes, for restoring them later.

    Only plain data is copied. Other objects are kept by reference.

    Args:
        shared: containers, keyed by `id`, that are not copied either.

    Attributes:
        containers: the containers that were copied, keyed by `id`.
    """

    def __init__(self, instance: Any, shared: Mapping[int, Any]) -> None:
        self.shared = shared
        self.containers: dict[int, Any] = {}
        self.objects: list[Any] = []
        buffer = io.BytesIO()
        super().__init__(buffer)
        attributes = getattr(instance, "__dict__", {})
        self.dump(attributes)
        self.containers.pop(id(attributes), None)
        self.data = buffer.getvalue()

    def persistent_id(self, value: Any) -> int | None:
        """Tells pickle which values to keep by reference instead of copying them.

        For such a value, it returns an index into `objects`. For any other value, it returns None.
        """
        if type(value) in DATA and id(value) not in self.shared:
            size = value.size if isinstance(value, np.ndarray) else length_hint(value)
            if size <= MAX_COPIED:
                if type(value) in CONTAINERS:
                    self.containers[id(value)] = value
                return None
        self.objects.append(value)
        return len(self.objects) - 1

    def restore(self, instance: Any) -> None:
        unpickler = pickle.Unpickler(io.BytesIO(self.data))
        unpickler.persistent_load = self.objects.__getitem__  # type: ignore[method-assign]
        # Only plain data is restored. Other attributes keep their current values, since `reset` may
        # need to close a connection from the previous episode.
        attributes = getattr(instance, "__dict__", {})
        others = {name: v for name, v in attributes.items() if type(v) not in DATA}
        attributes.clear()
        attributes.update(unpickler.load() | others)
