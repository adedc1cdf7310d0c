"""The settings of a TRL or verl run."""

from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any

from rlzoo.errors import UserError


class Recipe:
    """Holds a recipe's settings and its library's defaults, and tracks which have been translated.

    Args:
        given: the settings that the recipe sets, by name. verl's lack `actor_rollout_ref.`.
        defaults: the library's defaults. Any other setting is off by default.
    """

    def __init__(self, given: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
        self.given = given
        self.defaults = defaults
        self.translated: set[str] = set()

    def get(self, *names: str) -> Any:
        """Returns a setting's value or default, and marks the setting as translated.

        Args:
            names: the setting's names in different versions of the library.
        """
        self.translated.update(names)
        values = [source.get(name) for source in (self.given, self.defaults) for name in names]
        return next((value for value in values if value is not None), None)

    def number(self, *names: str) -> float:
        """Works like `get` for a number. A setting without a value is 0."""
        value = self.get(*names) or 0
        if not isinstance(value, int | float):
            raise UserError(f"{names[0]} must be a number, but got {value!r}.")
        return value

    def count(self, *names: str) -> int:
        """Works like `get` for a positive integer."""
        value = self.number(*names)
        if value < 1 or value % 1:
            raise UserError(f"{names[0]} must be a positive integer, but got {value!r}.")
        return int(value)

    def items(self, *names: str) -> list[Any]:
        """Works like `get` for a list, which a command line may give as a single value."""
        value = self.get(*names)
        return value if isinstance(value, list) else [] if value is None else [value]

    def skip(self, *patterns: str) -> list[str]:
        """Marks the remaining settings that match as translated. Returns those that were given."""
        names = [name for name, _ in self.remaining()]
        matches = [name for name in names if any(fnmatchcase(name, x) for x in patterns)]
        self.translated.update(matches)
        return [name for name in matches if name in self.given]

    def remaining(self) -> Iterator[tuple[str, Any]]:
        """Yields the settings that are not translated yet: first defaults, then given ones."""
        defaults = {name: x for name, x in self.defaults.items() if name not in self.given}
        for name, value in (defaults | dict(self.given)).items():
            if name not in self.translated:
                yield name, value

    def is_changed(self, name: str) -> bool:
        """Returns whether the recipe gives a setting another value than its default."""
        value = self.given.get(name)
        if name in self.defaults:
            return value is not None and value != self.defaults[name]
        return bool(value)
