"""The state of a run before a rollout step, from which it repeats the step after an error."""

from collections import Counter
from collections.abc import Collection
from copy import copy, deepcopy
from itertools import chain
from numbers import Number
from typing import Any

from rlzoo.callbacks.state import Run
from rlzoo.logs.ledger import PAID
from rlzoo.rollouts.datamodule import RolloutDataModule
from rlzoo.rollouts.queue import AHEAD


class StepStart:
    """A copy of all that budgets, pilots and generation change before a step's first update.

    Attributes:
        data_state: position and sampler. A checkpoint gets it in place of the data module's state,
            since loading it builds prompts, which may need the environment that has just failed.
        is_restored: whether the step has failed, and the run has this state again.
    """

    def __init__(self, run: Run, data: RolloutDataModule) -> None:
        self.data_state = copy_state(data.state_dict())
        self.generator_state = run.generator.state_dict()
        self.counts = run.ledger.counts.copy()
        self.steps = [step.copy() for step in run.queue.steps]
        self.pilots = run.pilots.copy()
        self.partial = copy(run.partial)  # a step replaces its lists, and changes none
        self.is_restored = False

    def restore(self, run: Run) -> None:
        """Undoes the step. Its tokens count as discarded, and thus not towards the limits."""
        if self.is_restored:
            return
        self.is_restored = True
        num_discarded = generated_tokens(run.ledger.counts) - generated_tokens(self.counts)
        run.ledger.counts = self.counts
        run.queue.count_discarded(num_discarded)
        run.generator.load_state_dict(self.generator_state)
        run.queue.steps = self.steps
        run.pilots = self.pilots
        run.partial = self.partial


def copy_state(state: dict[str, Any]) -> dict[str, Any]:
    """`deepcopy` that is quick for a sampler's tables, which have an entry for every prompt."""
    copies: dict[int, Any] = {}  # by the id of the original, as `deepcopy` looks them up
    visited = set()
    pending: list[Any] = [state]  # dicts and lists
    while pending:
        table = pending.pop()
        if id(table) in visited:
            continue
        visited.add(id(table))
        values = table.values() if isinstance(table, dict) else table
        if are_immutable(values):
            copies[id(table)] = table.copy()
        elif isinstance(table, dict):
            pending.extend(value for value in values if type(value) in (dict, list))
    return deepcopy(state, copies)


def are_immutable(values: Collection[Any]) -> bool:
    """Whether all are numbers, texts or None, or all are tuples of such values."""
    types = set(map(type, values))
    if types == {tuple}:
        types = set(map(type, chain.from_iterable(values)))
    return all(issubclass(kind, (Number, str, type(None))) for kind in types)


def generated_tokens(counts: Counter[str]) -> int:
    """All tokens in a ledger's counts, except those of validations."""
    return sum(counts[f"tokens/{stream}"] for stream in (*PAID, AHEAD, "discarded"))
