"""Describes what a run of schema 0 did that no setting records, and that rlzoo no longer does."""

from collections.abc import Iterator, Sequence
from typing import Any

from rlzoo.migration.records import is_before
from rlzoo.migration.settings import OTHER_PARSER, class_name, node_at, nodes_in

State = dict[str, Any]


def removed_behaviors(state: State, data: State, schedules: Sequence[State]) -> Iterator[str]:
    """Yields a sentence for each removed behavior that a checkpoint's run had.

    Args:
        data: the data module's state in the checkpoint.
        schedules: the states of its learning-rate schedules.
    """
    run = state["callbacks"]["Loop"]
    record = run["record"] or {}
    settings = record.get("settings", {})
    is_supervised = "total_budget" not in data
    # The record has the version of the latest resume, which may not be the one that began the run.
    if is_before(run.get("first_release") or record.get("version"), (0, 9)):
        yield from behaviors_before_0_9(settings, is_supervised, "auto_lr" in state)
    if not is_supervised:
        yield from generation_behaviors(state, data, settings)
    if has_unshifted_warmup(state, schedules):
        yield "Its learning-rate warm-up began at 0. The warm-up is now one update further along."
    algo = node_at(settings, "algo") or {}
    if algo.get("critic_warmup") and state.get("frozen_updates") is None:
        yield "The policy's learning-rate schedule ran during critic_warmup. It now pauses."
    precision = str((node_at(settings, "trainer") or {}).get("precision"))
    if precision.startswith("bf16") and not state.get("fuses_bfloat16_norms"):
        yield "Normalization layers in bfloat16 may now use a fused kernel, which changes rounding."


def behaviors_before_0_9(settings: State, is_supervised: bool, has_auto_lr: bool) -> Iterator[str]:
    if any(class_name(node) == "FilePrompts" for node in nodes_in(settings.get("data"))):
        yield OTHER_PARSER
    if is_supervised:
        yield "Its supervised examples may now come in another order, and with another template."
    scheduler = node_at(settings, "algo.scheduler") or {}
    if has_auto_lr and "polynomial" in str(scheduler.get("_target_")):
        yield "Its polynomial schedule ended at 1e-7 by default. With lr=auto, it now ends at 0."


def generation_behaviors(state: State, data: State, settings: State) -> Iterator[str]:
    if state.get("splits_groups", True):
        yield "It spread a prompt's responses over several updates. They now train in one."
    reuse = (node_at(settings, "sampler") or {}).get("reuse")
    if reuse is True and data.get("has_released_sampler", True):
        yield "It reused pilot rollouts for one step only. For that, set sampler.reuse=first_step."
    sampling = node_at(settings, "datamodule") or {}
    if sampling.get("top_k") or (sampling.get("top_p") or 1) < 1:
        yield (
            "Its loss ignored top_p and top_k, which biased the gradient. Log-probs are now"
            " normalized over the tokens that could have been sampled."
        )
    callbacks = state["callbacks"]
    # Only `Checkpoint` records the number of ranks, so a Trainer without it may have had several.
    ranks = (node_at(callbacks, "Checkpoint.saved_by") or {}).get("ranks")
    if ranks != 1 and not callbacks["Loop"].get("splits_long_groups"):
        yield (
            "With several ranks, groups of long responses are now split more evenly over them,"
            " so other responses may be sampled."
        )


def has_unshifted_warmup(state: State, schedules: Sequence[State]) -> bool:
    """Returns whether a run's warm-up began with a learning rate of 0.

    Only the formats that lack `splits_groups` did so. A later resume set `first_update_trains`.
    """
    is_first_format = "splits_groups" not in state
    return any(
        "lr_lambdas" in schedule and not schedule.get("first_update_trains", not is_first_format)
        for schedule in schedules
    )
