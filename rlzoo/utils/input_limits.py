"""The limits of nesting and size for what users give as files or rows (docs/data.md).

They lie above what real data has. Within them, code may recurse into a row and search its texts.
"""

import json
from collections.abc import Callable
from typing import Any, NamedTuple

MAX_DEPTH = 100


class Excess(NamedTuple):
    """A limit that something exceeds."""

    description: str  # It follows the name of what is too large: "has more than ...".
    is_nesting: bool  # Too deep a row is invalid, and too large a row is too long.


class InputLimits(NamedTuple):
    """How deep and how large something may be."""

    subject: str  # What an error calls the limited thing, such as "a row".
    depth: int  # levels of lists and objects
    values: int  # elements of all lists and objects
    size: int  # bytes in a file, or characters of a text
    unit: str = "bytes"

    def excess(self, depth: int = 0, values: int = 0, size: int = 0) -> Excess | None:
        """Returns the first limit that these amounts exceed, if any."""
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


# A row has room for embedded images, and for the tests of a program.
ROW = InputLimits("a row", MAX_DEPTH, 5_000_000, 256_000_000)
# This applies to each cell that is tokenized or searched. It has room for about 5 million tokens.
TEXT = InputLimits("a text", MAX_DEPTH, 200_000, 20_000_000, "characters")
# A reader stops at a line or a JSON document that is larger, and does not look for its end.
DOCUMENT = InputLimits("what is read at once", MAX_DEPTH, 20_000_000, 512_000_000)
# OmegaConf needs many stack frames for each level, and Hydra parses values slowly.
SETTINGS = InputLimits("settings", 32, 20_000, 1_000_000)


class OverLimit(ValueError):
    """A reader cannot go on. The message has the line or row, and the caller adds the file."""

    @classmethod
    def at(cls, place: str, excess: Excess) -> "OverLimit":
        return cls(f"{place}: {excess.description}")


def find_excess(
    value: Any, limits: InputLimits, size_of: Callable[[Any], int] = len
) -> Excess | None:
    """Measures a value level by level, without recursion, until it exceeds a limit.

    Args:
        size_of: gives the size of a text or of bytes.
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
    """Parses the JSON in a cell as `json.loads` does, within the limits of a row.

    Raises:
        OverLimit: it exceeds one. This is a ValueError, as for invalid JSON.
    """
    try:
        value = json.loads(text, **options)
    except RecursionError:
        raise OverLimit(ROW.too_deep().description) from None
    may_be_deep = text.count("[") + text.count("{") > ROW.depth
    if may_be_deep and (excess := find_excess(value, ROW)):
        raise OverLimit(excess.description)
    return value
