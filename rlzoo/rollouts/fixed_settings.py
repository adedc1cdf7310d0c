"""Detects assignments to the settings that a data module reads only once."""

from copy import copy
from typing import Any

from rlzoo.errors import UserError

# The engine, the memory estimate and the loss are set up for these values.
FIXED_SETTINGS = (
    "temperature",
    "top_p",
    "top_k",
    "stop",
    "end_of_turn",
    "max_response_tokens",
    "prompts_per_epoch",
)


def read_fixed_settings(data: object) -> dict[str, Any]:
    """Returns copies of the values, since `stop` may be a list that is changed in place."""
    return {name: copy(getattr(data, name)) for name in FIXED_SETTINGS}


def check_unchanged(data: object, in_use: dict[str, Any]) -> None:
    """Raises a UserError if a data module's attribute differs from the value that is in use."""
    for name, original in in_use.items():
        current = getattr(data, name)
        if current != original:
            raise UserError(
                f"datamodule.{name} was changed from {original!r} to {current!r}, but it can't"
                " change once the data module is set up. Restore it, or create a new"
                f" {type(data).__name__} with {name}={current!r}."
            )
