"""Upgrades the checkpoint of an older release to the current keys when it is read.

Samplers and loggers upgrade their own states, with functions of this module, because that needs
their objects or files.
"""

from collections.abc import Sequence
from typing import Any

from rlzoo.compatibility.records import upgrade_run_record

# Maps old field names to current ones, for the prefetched rollouts in a checkpoint.
RENAMED_FIELDS = {
    "num_unparsed_golds": "num_unparsed_references",
    "sampler_logprobs": "engine_logprobs",
    "kept": "sampler_mask",
    "passed": "needs_forward",
}


def upgrade_checkpoint(state: dict[str, Any]) -> None:
    """Upgrades a checkpoint to the current keys, in place. A second call changes nothing."""
    if "pytorch-lightning_version" in state:
        upgrade_algorithm_state(state)
    data = find_data_state(state)
    if data is not None:
        upgrade_data_state(data)
    callbacks = state.get("callbacks", {})
    if "Loop" not in callbacks and data is not None and "ledger" in data:
        callbacks["Loop"] = run_state_of_format_1(data)
        state["callbacks"] = callbacks
    if "Loop" in callbacks:
        upgrade_run_state(callbacks["Loop"])
        upgrade_run_record(callbacks["Loop"], state)
    for callback in [*callbacks.values()]:
        if not isinstance(callback, dict):
            continue
        # A subclass of `Checkpoint` or `RolloutLog` saved its state under its own name.
        if {"saved_by", "best", "loggers"} <= callback.keys():
            callbacks.setdefault("Checkpoint", callback)
        if "ledger_csv" in callback:
            callbacks.setdefault("RolloutLog", callback)
            callback.setdefault("ranks_csv", {"rows": 0, "columns": [], "cells": []})


def upgrade_best_weights(state: dict[str, Any]) -> None:
    """Patches an older release's `best.ckpt` in place, so that Lightning can open it.

    That file lacks Lightning's version, and has an empty state of the loops.
    """
    if "weights_alone" in state and "pytorch-lightning_version" not in state:
        state["pytorch-lightning_version"] = "2.6.0"
        state.pop("loops", None)


def find_data_state(state: dict[str, Any]) -> dict[str, Any] | None:
    """Returns the data module's state, which Lightning saves under the name of its class."""
    for value in state.values():
        if isinstance(value, dict) and "rollout_step" in value:
            return value
    return None


def upgrade_algorithm_state(state: dict[str, Any]) -> None:
    state.setdefault("policy_origin", {})
    state.setdefault("first_gap", None)
    state.setdefault("splits_groups", True)
    state.setdefault("fuses_bfloat16_norms", False)


def upgrade_data_state(state: dict[str, Any]) -> None:
    """Upgrades a data module's state to the current keys, in place; safe to call twice."""
    state.setdefault("fingerprint", None)
    if "allocator" in state:
        state.setdefault("has_released_sampler", True)
        state.setdefault("has_released_discount", True)
        state.setdefault("steps_ahead", 0)
    shard = state.get("shard")
    if "total_budget" in state and shard and isinstance(shard, list | tuple):
        data_pass, position = shard
        state["shard"] = order_state(data_pass, position)


def add_data_position(
    state: dict[str, Any], steps_per_epoch: int, prompts_per_epoch: int, num_prompts: int
) -> None:
    """Adds the data set position to a saved `RolloutDataModule` state that lacks it.

    The first releases did not save the position, but computed it from these sizes.
    `upgrade_data_state` cannot add it, because their checkpoints do not have the sizes either.
    """
    state.setdefault("steps_per_plan", steps_per_epoch)
    if not state.get("shard"):
        epoch = state["rollout_step"] // steps_per_epoch
        data_pass, index = divmod(epoch, num_prompts // prompts_per_epoch)
        state["shard"] = order_state(data_pass, index * prompts_per_epoch)


def upgrade_epoch_count(state: dict[str, Any], progress: dict[str, Any]) -> None:
    """Corrects Lightning's epoch count in an older release's `rlzoo run` checkpoint, in place.

    Older releases counted epochs by the position in the data, and let Lightning's count restart at
    0 after `resume=weights`. `upgrade_checkpoint` cannot correct this, because it does not know an
    epoch's length.

    Args:
        progress: the counters of Lightning's fit loop that match the position in the data.
    """
    record = state["callbacks"]["Loop"]["record"] or {}
    is_released_command = record.get("config") and not record.get("version")
    if is_released_command and state.get("loops"):
        state["loops"]["fit_loop"].update(progress)


def order_state(data_pass: int, position: int) -> dict[str, Any]:
    """Builds a `PromptOrder` state for a position in the data, with no prompts sampled yet."""
    import torch

    places = torch.zeros(0, dtype=torch.long)
    return {"plan": -1, "places": places, "end": [data_pass, position]}


def run_state_of_format_1(data: dict[str, Any]) -> dict[str, Any]:
    """Extracts the run's state from a format 1 checkpoint's DataModule state."""
    engine = (data["fingerprint"] or {}).get("engine")
    return {"ledger": data["ledger"], "record": data.get("record"), "drawn_by": engine}


def recorded_first_release(run: dict[str, Any]) -> str:
    """Returns the version in which a run began, or "0.0" if that version recorded none."""
    return str(run.get("first_release") or (run["record"] or {}).get("version") or "0.0")


def upgrade_run_state(run: dict[str, Any]) -> None:
    run.setdefault("record", None)
    run.setdefault("partial", None)
    run.setdefault("pilots", None)
    run.setdefault("prompt_counts", None)
    run.setdefault("lengths", {})
    run.setdefault("has_verdicts", None)
    run.setdefault("source_verdicts", {})
    run.setdefault("splits_long_groups", False)
    run.setdefault("reductions", {})
    run.setdefault("memory", None)
    run.setdefault("source_digest", None)
    run.setdefault("data_files", None)
    if "queue" not in run:
        ahead = run.pop("ahead", None)
        run["queue"] = [] if ahead is None else [prefetched_step(ahead)]


def prefetched_step(rollouts: dict[str, Any]) -> dict[str, Any]:
    """Converts the prefetched rollouts of an old checkpoint to an entry of the rollout queue.

    They were saved by runs with `pipeline=one_step`.
    """
    upgrade_rollouts(rollouts)
    return {
        "rollout_step": rollouts["rollout_step"],
        "prompt_ids": None,
        "budgets": [],
        "finished": rollouts,
        "unparsed_references": [],
        "is_complete": True,
        "counted": [0, 0],
    }


def upgrade_rollouts(rollouts: dict[str, Any]) -> None:
    for old, new in RENAMED_FIELDS.items():
        if old in rollouts:
            rollouts[new] = rollouts.pop(old)
    rollouts.setdefault("sources_without_verdicts", [])


def with_missing_keys(state: dict[str, Any], initial: dict[str, Any]) -> dict[str, Any]:
    """Returns `state` with any missing keys filled in from `initial`.

    Keys are missing if an older version did not save them.
    """
    return initial | state


def upgrade_checkpoint_callback(
    state: dict[str, Any], monitor: str | None, loggers: Sequence[str]
) -> None:
    """Upgrades the state of `Checkpoint` to the current keys, in place.

    Args:
        monitor: the metric that the resumed run monitors.
        loggers: the keys of the resumed run's loggers that have a state, in order.
    """
    state.setdefault("monitor", monitor)
    state.setdefault("mode", "max")
    if isinstance(state["loggers"], list):
        state["loggers"] = dict(zip(loggers, filter(None, state["loggers"]), strict=False))


def saved_cells(
    state: dict[str, Any], header: list[str], rows: list[list[str]]
) -> list[list[str]] | None:
    """Returns the rows that a CSV log file had when the checkpoint was saved.

    An old state has only the number of rows, so they are taken from the file's current `rows`. The
    result is None if the file's header or length does not match the state.
    """
    if "cells" in state:
        return [list(row) for row in state["cells"]]
    if len(rows) < state["rows"] or header != list(state["columns"]):
        return None
    return rows[: state["rows"]]
