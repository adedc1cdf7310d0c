"""The data loader that produces Lightning's batches on demand."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any


class UpdateLoader:
    """Produces each batch, such as an update, only when Lightning asks for it.

    It must have a length. Lightning prefetches from a loader without one, which would generate a
    rollout step before the previous one has been trained on.
    """

    def __init__(self, updates: Callable[[], Iterator[Any]], length: int) -> None:
        self.updates = updates
        self.length = length

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[Any]:
        return self.updates()

    def state_dict(self) -> dict[str, Any]:
        """Returns an empty state, since the data module saves the position in the data.

        Lightning warns about a resume within an epoch unless the loader has `state_dict` and
        `load_state_dict`.
        """
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Does nothing, since the data module restores the position in the data."""


def placeholder_loader() -> UpdateLoader:
    """Returns a loader with one dummy batch, for a loop that validates on all prompts at once."""
    return UpdateLoader(partial(iter, ["validation"]), 1)
