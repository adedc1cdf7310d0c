"""Converts the checkpoints of rlzoo 0.11.0 and earlier, which have no schema number.

Their keys tell their formats apart. `component_states` has the conversions that need a live object.
"""

from typing import Any

from rlzoo.migration.component_states import order_state
from rlzoo.migration.records import migrate_run_record
from rlzoo.migration.removed_behaviors import removed_behaviors

State = dict[str, Any]

# The first formats lack these keys of the run's state. None means that the value is unknown.
OPTIONAL_RUN_KEYS = ("record", "prompt_counts", "memory", "source_digest", "data_files")
# Maps old field names to current ones, for the prefetched rollouts in a checkpoint.
RENAMED_FIELDS = {
    "num_unparsed_golds": "num_unparsed_references",
    "sampler_logprobs": "engine_logprobs",
    "kept": "sampler_mask",
    "passed": "needs_forward",
}


def convert_data(data: State) -> None:
    data.setdefault("fingerprint", None)
    if "allocator" in data:
        data.setdefault("steps_ahead", 0)
    shard = data.get("shard")
    if "total_budget" in data and shard and isinstance(shard, list | tuple):
        data["shard"] = order_state(*shard)
    if "stream" in data:
        convert_stream(data["stream"])


def convert_checkpoint(state: State, data: State) -> list[str]:
    if "pytorch-lightning_version" not in state:
        # Lightning can't open the first `best.ckpt` files, which also have an empty loop state.
        state["pytorch-lightning_version"] = "2.6.0"
        state.pop("loops", None)
    state["policy_origin"] = state.get("policy_origin") or {}
    state.setdefault("first_gap", None)
    convert_callbacks(state.setdefault("callbacks", {}), data)
    changes = []
    if "Loop" in state["callbacks"]:
        changes = migrate_run_record(state["callbacks"]["Loop"], state)
        changes += removed_behaviors(state, data, schedules_in(state))
    state["frozen_updates"] = state.get("frozen_updates") or {}
    for schedule in schedules_in(state):
        schedule.pop("first_update_trains", None)
        if "other_groups" in schedule:
            schedule["frozen_updates"] = schedule.get("frozen_updates") or {}
    return [*dict.fromkeys(changes)]


def schedules_in(state: State) -> list[State]:
    """Returns the states of the learning-rate schedules. DeepSpeed has its own key for one."""
    schedules = [*state.get("lr_schedulers", ()), state.get("lr_scheduler")]
    return [schedule for schedule in schedules if isinstance(schedule, dict)]


def convert_callbacks(callbacks: State, data: State) -> None:
    if "Loop" not in callbacks and "ledger" in data:
        # The first format keeps the run's state in that of the data module.
        engine = (data["fingerprint"] or {}).get("engine")
        record = data.get("record")
        callbacks["Loop"] = {"ledger": data["ledger"], "record": record, "drawn_by": engine}
    if "Loop" in callbacks:
        callbacks["Loop"] = dict.fromkeys(OPTIONAL_RUN_KEYS) | callbacks["Loop"]
        callbacks["Loop"].setdefault("reductions", {})
        convert_stream(callbacks["Loop"])
    for callback in [x for x in callbacks.values() if isinstance(x, dict)]:
        # A subclass of `Checkpoint` or `RolloutLog` saved its state under its own name.
        if {"saved_by", "best", "loggers"} <= callback.keys():
            callbacks.setdefault("Checkpoint", callback)
        if "ledger_csv" in callback:
            callbacks.setdefault("RolloutLog", callback)
            callback.setdefault("ranks_csv", {"rows": 0, "columns": [], "cells": []})


def convert_stream(stream: State) -> None:
    """Converts the state of a `RolloutStream`, which rlzoo's loop or the data module has saved."""
    stream.setdefault("partial", None)
    stream.setdefault("pilots", None)
    stream.setdefault("lengths", {})
    stream.setdefault("has_verdicts", None)
    stream.setdefault("source_verdicts", {})
    if "queue" not in stream:
        ahead = stream.pop("ahead", None)
        stream["queue"] = [] if ahead is None else [prefetched_step(ahead)]


def prefetched_step(rollouts: State) -> State:
    """Converts the rollouts that `pipeline=one_step` had prefetched to an entry of the queue."""
    for old, new in RENAMED_FIELDS.items():
        if old in rollouts:
            rollouts[new] = rollouts.pop(old)
    rollouts.setdefault("sources_without_verdicts", [])
    return {
        "rollout_step": rollouts["rollout_step"],
        # `queued_prompt_ids` finds them once the data module is restored.
        "prompt_ids": None,
        "budgets": [],
        "finished": rollouts,
        "unparsed_references": [],
        "is_complete": True,
        "counted": [0, 0],
    }
