"""Converts a checkpoint, or a data module's state alone, one schema at a time."""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from rlzoo.errors import UserError
from rlzoo.migration import schema_1

State = dict[str, Any]

SCHEMA_KEY = "rlzoo_schema"
# Under this key, a converted checkpoint lists what will differ when its run is resumed.
CHANGES = "rlzoo_changes"


class Step(NamedTuple):
    """The functions that convert a state to the next schema, in place.

    Attributes:
        convert_data: converts a data module's state, which a user's own loop saves alone.
        convert_checkpoint: converts the rest of a checkpoint, whose data state is already current.
            It returns a sentence for each behavior of the run that no longer exists.
    """

    convert_data: Callable[[State], None]
    convert_checkpoint: Callable[[State, State], Iterable[str]]


# `STEPS[n]` converts schema n to n + 1. A state without `SCHEMA_KEY` has schema 0.
STEPS = (Step(schema_1.convert_data, schema_1.convert_checkpoint),)
SCHEMA = len(STEPS)


def migrate_checkpoint(state: State) -> None:
    """Converts a checkpoint in place. Any other dict, such as an optimizer's shard, stays as it is.

    Raises:
        UserError: a later version of rlzoo wrote the checkpoint.
    """
    if "pytorch-lightning_version" not in state and not state.get("callbacks"):
        return
    steps = missing_steps(state)
    data = find_data_state(state) or {}
    if data:
        migrate_data_state(data)
    if steps:
        state[CHANGES] = [change for x in steps for change in x.convert_checkpoint(state, data)]
        state[SCHEMA_KEY] = SCHEMA


def migrate_data_state(state: State) -> None:
    """Converts a data module's state in place.

    Raises:
        UserError: a later version of rlzoo wrote the state.
    """
    for step in missing_steps(state):
        step.convert_data(state)
    state[SCHEMA_KEY] = SCHEMA


def missing_steps(state: State) -> tuple[Step, ...]:
    schema = state.get(SCHEMA_KEY, 0)
    if schema > SCHEMA:
        raise UserError("A newer version of rlzoo wrote this checkpoint. Upgrade rlzoo to read it.")
    return STEPS[schema:]


def find_data_state(state: State) -> State | None:
    """Returns the data module's state, which Lightning saves under the name of its class."""
    for value in state.values():
        if isinstance(value, dict) and "rollout_step" in value:
            return value
    return None
