"""Limits on the nesting and size of the files and rows of users (docs/reference/data_limits.md).

The limits are higher than real data needs. Within them, code can safely recurse into a row and
search its texts.
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from rlzoo.errors import UserError

MAX_DEPTH = 100


class Excess(NamedTuple):
    """Describes a limit that an input exceeds."""

    # The text that follows the input's name in an error message: "has more than ...".
    description: str
    # True if the input is nested too deeply, False if it is too large. A data row that is nested
    # too deeply counts as invalid; one that is too large counts as too long.
    is_nesting: bool


class InputLimits(NamedTuple):
    """The maximum nesting depth, number of values and size for one kind of input."""

    # The input's name in error messages, such as "a row".
    subject: str
    depth: int  # levels of nested lists and objects
    values: int  # total elements in all lists and objects
    size: int  # bytes in a file, or characters of a text
    unit: str = "bytes"

    def excess(self, depth: int = 0, values: int = 0, size: int = 0) -> Excess | None:
        """Checks a depth, a size and a value count; returns the first exceeded limit, or None."""
        if depth > self.depth:
            return self.too_deep()
        if size > self.size:
            amount = f"{self.size:,} {self.unit}"
        elif values > self.values:
            amount = f"{self.values:,} values"
        else:
            return None
        return Excess(f"has more than {amount}, the limit for {self.subject}", False)

    def too_deep(self) -> Excess:
        amount = f"{self.depth} levels of nesting"
        return Excess(f"has more than {amount}, the limit for {self.subject}", True)


# The limits for a data row leave room for embedded images and for a program's test cases.
ROW = InputLimits("a row", MAX_DEPTH, sys.maxsize, 256_000_000)
# These limits apply to each value in a data row that is tokenized or searched. They allow about 5
# million tokens.
TEXT = InputLimits("a text", MAX_DEPTH, 200_000, 20_000_000, "characters")
# A file reader stops at a line over this size, without searching for its end.
LINE = ROW._replace(subject="a line", size=512_000_000)
# The limits for settings are low, because OmegaConf needs many stack frames per level and Hydra
# parses values slowly.
SETTINGS = InputLimits("settings", 32, 20_000, 1_000_000)


class OverLimit(ValueError):
    """Raised when an input exceeds a limit and cannot be read further.

    A file reader's message names the line or row, and the caller adds the file name.
    """

    @classmethod
    def at(cls, place: str, excess: Excess) -> OverLimit:
        return cls(f"{place}: {excess.description}")


def find_excess(
    value: Any, limits: InputLimits, size_of: Callable[[Any], int] = len
) -> Excess | None:
    """Checks a nested value without recursion; returns the first exceeded limit, or None.

    Args:
        size_of: a function that returns the size of a string or of bytes.
    """
    level = [value]
    depth = 0
    num_values = 0
    size = 0
    while level:
        below: list[Any] = []
        has_containers = False
        for item in level:
            if isinstance(item, (str, bytes)):
                size += size_of(item)
            elif isinstance(item, (dict, list, tuple)):
                has_containers = True
                below += item.values() if isinstance(item, dict) else item
                if len(below) > limits.values:
                    break
        depth += has_containers
        num_values += len(below)
        if excess := limits.excess(depth, num_values, size):
            return excess
        level = below
    return None


def load_json(text: str, **options: Any) -> Any:
    """Parses a JSON text from a data row like `json.loads`, but limits its nesting.

    Raises:
        OverLimit: the value exceeds a limit. This is a ValueError, like the error for invalid JSON.
    """
    try:
        value = json.loads(text, **options)
    except RecursionError:
        raise OverLimit(ROW.too_deep().description) from None
    may_be_deep = text.count("[") + text.count("{") > ROW.depth
    if may_be_deep and (excess := find_excess(value, ROW)):
        raise OverLimit(excess.description)
    return value


def load_json_file(path: Path) -> Any:
    """Reads a JSON file that rlzoo wrote. Raises a UserError if it is nested too deeply."""
    try:
        return load_json(path.read_text("utf-8-sig"))
    except OverLimit as error:
        raise UserError(f"{path} {error}. Restore the file that rlzoo wrote.") from None
