"""A `partial` is no function to rlzoo, although `inspect` takes it for one from Python 3.14 on."""

import inspect
from functools import partial

from rlzoo.environments.tools import as_function
from rlzoo.records.descriptions import Describer, node_of


class PartialOfPython314(partial):
    def __get__(self, instance, owner=None):
        return self


def scale(value: int, factor: int) -> int:
    """Multiplies two numbers."""
    return value * factor


def test_partial_is_read_as_with_older_pythons():
    bound = PartialOfPython314(scale, factor=2)
    assert node_of(bound) == {"_target_": scale, "factor": 2}
    assert Describer().describe("reward", bound) == {"_target_": f"{__name__}.scale", "factor": 2}
    assert [*inspect.signature(as_function(bound)).parameters] == ["value"]
