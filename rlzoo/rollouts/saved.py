"""Rollouts that wait for their training, in types that a checkpoint may hold."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import torch
from lightning.pytorch.utilities import move_data_to_device

from rlzoo.types import Episode, Prompt, Rollouts


def rollouts_state(rollouts: Rollouts) -> dict[str, Any]:
    fields = {field.name: getattr(rollouts, field.name) for field in dataclasses.fields(Rollouts)}
    return fields | {
        "prompts": [prompt.id for prompt in rollouts.prompts],
        "sources_without_verdicts": sorted(rollouts.sources_without_verdicts, key=str),
        "episodes": [tuple(episode) if episode else None for episode in rollouts.episodes],
    }


def restore_rollouts(state: dict[str, Any], prompts: Sequence[Prompt]) -> Rollouts:
    """The inverse of `rollouts_state`; `prompts` contain those of the rollouts."""
    by_id = {prompt.id: prompt for prompt in prompts}
    restored = {
        "prompts": [by_id[i] for i in state["prompts"]],
        "sources_without_verdicts": frozenset(state["sources_without_verdicts"]),
        "episodes": [Episode(*x) if x else None for x in state.get("episodes", ())],
    }
    return Rollouts(**move_data_to_device(state, torch.device("cpu")) | restored)
