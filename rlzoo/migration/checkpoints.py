"""Converts a checkpoint's content to the current keys.

The data module, the loggers and `Checkpoint` finish the conversion of their own states, because
that needs their sizes or files.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from rlzoo.errors import UserError
from rlzoo.migration.records import migrate_run_record
from rlzoo.migration.settings import OTHER_PARSER, class_name, nodes_in

# Increase this number whenever a checkpoint's keys or their meaning change, and add a step to
# `migrate_checkpoint`. Checkpoints of rlzoo 0.11.0 and earlier lack it.
SCHEMA = 1
SCHEMA_KEY = "rlzoo_schema"
# Under this key, a converted checkpoint lists what will differ when its run is resumed.
CHANGES = "rlzoo_changes"
# These keys selected behaviors that no longer exist.
REMOVED_KEYS = (
    *("splits_groups", "splits_long_groups", "fuses_bfloat16_norms", "first_release"),
    *("has_released_sampler", "has_released_discount"),
)
# Maps old field names to current ones, for the prefetched rollouts in a checkpoint.
RENAMED_FIELDS = {
    "num_unparsed_golds": "num_unparsed_references",
    "sampler_logprobs": "engine_logprobs",
    "kept": "sampler_mask",
    "passed": "needs_forward",
}


def migrate_checkpoint(state: dict[str, Any]) -> None:
    """Converts a checkpoint in place. One that is current, or not Lightning's, stays as it is.

    Raises:
        UserError: a later version of rlzoo wrote the checkpoint.
    """
    schema = state.get(SCHEMA_KEY, 0)
    if schema > SCHEMA:
        raise UserError("A newer version of rlzoo wrote this checkpoint. Upgrade rlzoo to read it.")
    if schema == 0 and ("pytorch-lightning_version" in state or state.get("callbacks")):
        state[CHANGES] = [*dict.fromkeys(to_schema_1(state))]
        state[SCHEMA_KEY] = SCHEMA


def to_schema_1(state: dict[str, Any]) -> Iterator[str]:
    state["policy_origin"] = state.get("policy_origin") or {}
    state.setdefault("first_gap", None)
    data = find_data_state(state) or {}
    callbacks = state.setdefault("callbacks", {})
    if data:
        migrate_data_state(data)
    if "Loop" not in callbacks and "ledger" in data:
        callbacks["Loop"] = run_state_of_format_1(data)
    if "Loop" in callbacks:
        migrate_run_state(callbacks["Loop"])
        yield from migrate_run_record(callbacks["Loop"], state)
        yield from removed_behaviors(state, callbacks["Loop"], data)
    for part in (state, callbacks.get("Loop", {}), data):
        for key in REMOVED_KEYS:
            part.pop(key, None)
    state["frozen_updates"] = state.get("frozen_updates") or {}
    for callback in [x for x in callbacks.values() if isinstance(x, dict)]:
        # A subclass of `Checkpoint` or `RolloutLog` saved its state under its own name.
        if {"saved_by", "best", "loggers"} <= callback.keys():
            callbacks.setdefault("Checkpoint", callback)
        if "ledger_csv" in callback:
            callbacks.setdefault("RolloutLog", callback)
            callback.setdefault("ranks_csv", {"rows": 0, "columns": [], "cells": []})


def removed_behaviors(
    state: dict[str, Any], run: dict[str, Any], data: dict[str, Any]
) -> Iterator[str]:
    """Describes what a run did that no setting records, and that rlzoo no longer does."""
    record = run["record"] or {}
    settings = record.get("settings", {})
    first_version = run.get("first_release") or record.get("version") or "0.0"
    if tuple(map(int, first_version.split(".")[:2])) < (0, 9):
        if any(class_name(node) == "FilePrompts" for node in nodes_in(settings.get("data"))):
            yield OTHER_PARSER
        if "total_budget" not in data:
            yield "Its supervised examples may come in another order, and with another template."
    if state.get("splits_groups", True) and "total_budget" in data:
        yield "It spread a prompt's responses over several updates. They now train in one."
    if data.get("has_released_sampler", True) and (settings.get("sampler") or {}).get("reuse"):
        yield "It reused pilot rollouts for one step. For that, set sampler.reuse=first_step."
    if state.get("frozen_updates") is None and settings.get("algo", {}).get("critic_warmup"):
        yield "The policy's learning-rate schedule ran during critic_warmup. It now pauses."
    precision = str((settings.get("trainer") or {}).get("precision"))
    if not state.get("fuses_bfloat16_norms") and precision.startswith("bf16"):
        yield "Normalization layers in bfloat16 may now use a fused kernel, which changes rounding."


def migrate_best_weights(state: dict[str, Any]) -> None:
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


def migrate_data_state(state: dict[str, Any]) -> None:
    """Upgrades a data module's state to the current keys, in place; safe to call twice."""
    state.setdefault("fingerprint", None)
    if "allocator" in state:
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
    `migrate_data_state` cannot add it, because their checkpoints do not have the sizes either.
    """
    state.setdefault("steps_per_plan", steps_per_epoch)
    if not state.get("shard"):
        epoch = state["rollout_step"] // steps_per_epoch
        data_pass, index = divmod(epoch, num_prompts // prompts_per_epoch)
        state["shard"] = order_state(data_pass, index * prompts_per_epoch)


def migrate_epoch_count(state: dict[str, Any], progress: dict[str, Any]) -> None:
    """Corrects Lightning's epoch count in an older release's `rlzoo run` checkpoint, in place.

    Older releases counted epochs by the position in the data, and let Lightning's count restart at
    0 after `resume=weights`. `migrate_checkpoint` cannot correct this, because it does not know an
    epoch's length.

    Args:
        progress: the counters of Lightning's fit loop that match the position in the data.
    """
    record = state["callbacks"]["Loop"]["record"] or {}
    is_unversioned = record.get("config") and not record.get("version")
    if is_unversioned and state.get("loops"):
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


def migrate_run_state(run: dict[str, Any]) -> None:
    run.setdefault("record", None)
    run.setdefault("partial", None)
    run.setdefault("pilots", None)
    run.setdefault("prompt_counts", None)
    run.setdefault("lengths", {})
    run.setdefault("has_verdicts", None)
    run.setdefault("source_verdicts", {})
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
    migrate_rollouts(rollouts)
    return {
        "rollout_step": rollouts["rollout_step"],
        "prompt_ids": None,
        "budgets": [],
        "finished": rollouts,
        "unparsed_references": [],
        "is_complete": True,
        "counted": [0, 0],
    }


def migrate_rollouts(rollouts: dict[str, Any]) -> None:
    for old, new in RENAMED_FIELDS.items():
        if old in rollouts:
            rollouts[new] = rollouts.pop(old)
    rollouts.setdefault("sources_without_verdicts", [])


def migrate_checkpoint_callback(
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


def add_logged_seconds(logged: dict[str, float], spent: dict[str, float]) -> None:
    """Adds the time outside all named phases to a state of `RolloutLog` that predates it."""
    logged.setdefault("other", spent["other"])
