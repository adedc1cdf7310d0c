"""Walks through the nested dicts, lists and tuples of a checkpoint."""

import copy
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from typing import Any

from lightning.fabric.utilities.data import AttributeDict

KeyPath = tuple[Any, ...]  # the keys and indices that lead to a value
SCALARS = {type(None), bool, int, float, str, bytes}
DICTS = {dict, OrderedDict, Counter}
CONTAINERS = {*DICTS, list, tuple}
# The checkpoint key that lists which nested mappings allowed `mapping.key` access when they were
# saved.
ATTRIBUTE_DICTS = "attribute_dicts"


def are_scalars(values: Iterable[Any]) -> bool:
    return set(map(type, values)) <= SCALARS


class Converter:
    """Replaces the values in a nested state. It copies only the containers that change.

    Args:
        convert: is called with every non-scalar value and its path, and returns the replacement. A
            container's items are converted before the container.
    """

    def __init__(self, convert: Callable[[Any, KeyPath], Any]) -> None:
        self.convert = convert
        # Maps the `id` of each visited value to the pair (original, result).
        self.visited: dict[int, tuple[Any, Any]] = {}

    def __call__(self, value: Any, path: KeyPath = ()) -> Any:
        if type(value) in SCALARS:
            return value
        if id(value) not in self.visited:
            # Registered before its items are visited, because a container may contain itself.
            self.visited[id(value)] = (value, value)
            converted = self.convert(self.convert_items(value, path), path)
            self.visited[id(value)] = (value, converted)
        return self.visited[id(value)][1]

    def convert_items(self, value: Any, path: KeyPath) -> Any:
        is_dict = type(value) in DICTS
        if type(value) not in CONTAINERS or are_scalars(value.values() if is_dict else value):
            return value
        changed = {}
        for key, item in value.items() if is_dict else enumerate(value):
            if (converted := self(item, (*path, key))) is not item:
                changed[key] = converted
        if not changed:
            return value
        if not is_dict:
            return type(value)(changed.get(index, item) for index, item in enumerate(value))
        # `copy.copy` keeps the metadata that torch attaches to a state_dict.
        value = copy.copy(value)
        for key, item in changed.items():
            value[key] = item
        return value


def with_attribute_access(value: Any) -> Any:
    """Returns a value in which every nested dict also allows attribute access to its items."""
    return Converter(lambda item, _: AttributeDict(item) if type(item) is dict else item)(value)
