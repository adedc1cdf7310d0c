"""Stores cells that plain JSON would change, such as dates and dicts with integer keys."""

from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any

READERS: dict[str, Callable[[Any], Any]] = {
    "dict": lambda pairs: dict(map(from_tagged, pairs)),
    "list": lambda items: list(map(from_tagged, items)),
    "tuple": lambda items: tuple(map(from_tagged, items)),
    "datetime": datetime.fromisoformat,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "timedelta": lambda parts: timedelta(*parts),
    "decimal": Decimal,
    "plain": lambda value: value,
}


def needs_tags(cell: Any) -> bool:
    """Returns whether a cell has a type that plain JSON loses and `to_tagged` keeps."""
    if isinstance(cell, Mapping):
        return any(not isinstance(key, str) or needs_tags(x) for key, x in cell.items())
    if isinstance(cell, list):
        return any(map(needs_tags, cell))
    return isinstance(cell, tuple | date | time | timedelta | Decimal)


def to_tagged(cell: Any) -> tuple[str, Any]:
    """Converts a cell, and each value in it, to a pair of a type's name and a value for JSON."""
    match cell:
        case Mapping():
            return "dict", [*map(to_tagged, cell.items())]
        case list():
            return "list", [*map(to_tagged, cell)]
        case tuple():
            return "tuple", [*map(to_tagged, cell)]
        case datetime():
            return "datetime", datetime.isoformat(cell)
        case date():
            return "date", cell.isoformat()
        case time():
            return "time", cell.isoformat()
        case timedelta():
            return "timedelta", [cell.days, cell.seconds, cell.microseconds]
        case Decimal():
            return "decimal", str(cell)
    return "plain", cell


def from_tagged(tagged: tuple[str, Any]) -> Any:
    name, value = tagged
    return READERS[name](value)
