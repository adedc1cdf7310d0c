"""Finishes the conversion of the states of schema 0 that need a live run's sizes, objects or files.

The owner of each state calls its function while it loads that state. A current state is unchanged.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

State = dict[str, Any]


def add_data_position(
    state: State, steps_per_epoch: int, prompts_per_epoch: int, num_prompts: int
) -> None:
    """Adds the position in the data to a `RolloutDataModule` state that lacks it.

    The first formats computed the position from these sizes, which they did not save either.
    """
    state.setdefault("steps_per_plan", steps_per_epoch)
    if not state.get("shard"):
        epoch = state["rollout_step"] // steps_per_epoch
        data_pass, index = divmod(epoch, num_prompts // prompts_per_epoch)
        state["shard"] = order_state(data_pass, index * prompts_per_epoch)


def order_state(data_pass: int, position: int) -> State:
    """Builds a `PromptOrder` state for a position in the data, with no prompts sampled yet."""
    # Imported lazily, since commands that only read settings import this package too.
    import torch

    places = torch.zeros(0, dtype=torch.long)
    return {"plan": -1, "places": places, "end": [data_pass, position]}


def dropped_keys(state: State, on_overlap: str, val_keys: Iterable[int]) -> list[int]:
    """Returns the row keys of the prompts that a data module's run has left out of training.

    A state without them is from a version that dropped only exact copies of validation prompts.
    """
    return [*state.get("dropped_keys", val_keys if on_overlap == "drop" else ())]


def add_supervised_seed(state: State, given: int | None) -> None:
    """Adds the seed to an `SFTDataModule` state that lacks it: the given one, or else 0."""
    state.setdefault("seed", given or 0)


def queued_prompt_ids(step: State, data: Any) -> list[str]:
    """Returns the prompt ids of a queued step.

    The first formats saved only the position of a prefetched step, and did not count it as queued.

    Args:
        data: the restored data module, which this function then advances by that step.
    """
    if step["prompt_ids"] is not None:
        return [*step["prompt_ids"]]
    prompts = data.allocation_prompts()[: data.next_prompt]
    data.step_queued()
    return [prompt.id for prompt in prompts]


def with_initial_values(state: State, initial: State) -> State:
    """Returns a sampler's state with the statistics that it predates at their initial values."""
    return initial | state


def migrated_gvm_state(state: State, tables: Iterable[str]) -> State:
    """Returns a state of `GVM` with all its tables. The first formats had one table of norms."""
    empty: State = {name: {} for name in tables}
    return empty | {"measured_norms": state["grad_norms"]} | state


def migrate_epoch_count(checkpoint: State, progress: State) -> None:
    """Corrects Lightning's epoch count in a checkpoint of `rlzoo run` 0.4.0 or earlier, in place.

    Those versions counted epochs by the position in the data, and let Lightning's count restart at
    0 after `resume=weights`.

    Args:
        progress: the counters of Lightning's fit loop that match the position in the data.
    """
    record = checkpoint["callbacks"]["Loop"]["record"] or {}
    if record.get("config") and not record.get("version") and checkpoint.get("loops"):
        checkpoint["loops"]["fit_loop"].update(progress)


def migrate_checkpoint_callback(state: State, monitor: str | None, loggers: Sequence[str]) -> None:
    """Converts the state of `Checkpoint` in place.

    Args:
        monitor: the metric that the resumed run monitors.
        loggers: the keys of the resumed run's loggers that have a state, in order.
    """
    state.setdefault("monitor", monitor)
    state.setdefault("mode", "max")
    if isinstance(state["loggers"], list):
        state["loggers"] = dict(zip(loggers, filter(None, state["loggers"]), strict=False))


def add_logged_seconds(logged: dict[str, float], spent: Mapping[str, float]) -> None:
    """Adds the time outside all named phases to a state of `RolloutLog` that lacks it."""
    logged.setdefault("other", spent["other"])


def saved_cells(state: State, header: list[str], rows: list[list[str]]) -> list[list[str]] | None:
    """Returns the rows that a CSV log file had when the checkpoint was saved.

    The first formats saved only the number of rows, so these are taken from the file's current
    `rows`. The result is None if the file's header or length does not match the state.
    """
    if "cells" in state:
        return [list(row) for row in state["cells"]]
    if len(rows) < state["rows"] or header != list(state["columns"]):
        return None
    return rows[: state["rows"]]


def seem_untouched(
    files: Sequence[Path], checkpoint: str | os.PathLike[str], have_moved: bool
) -> bool:
    """Returns whether data files are in their old place, and were last written before a checkpoint.

    Checkpoints before rlzoo 0.10.0 don't describe their data files, so there is no better evidence.
    A checkpoint in a bucket has no time to compare with.
    """
    if have_moved or not os.path.exists(checkpoint):
        return not files
    return all(os.path.getmtime(file) <= os.path.getmtime(checkpoint) for file in files)
