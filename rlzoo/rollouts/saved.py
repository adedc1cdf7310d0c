"""Rollouts that wait for their training, in types that a checkpoint may hold."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from lightning.pytorch.utilities import move_data_to_device

from rlzoo.types import Prompt, Rollouts
from rlzoo.types.rollout_fields import FIELDS


def copy_rollouts(rollouts: Rollouts) -> Rollouts:
    """A copy that scoring the original does not change. Both share the tensors of tokens."""
    return replace(rollouts.at(range(len(rollouts))), failed=dict(rollouts.failed))


def rollouts_state(rollouts: Rollouts) -> dict[str, Any]:
    saved = {name: FIELDS[name].save(value) for name, value in rollouts.present_fields().items()}
    return dict.fromkeys(FIELDS) | saved | {"prompts": [prompt.id for prompt in rollouts.prompts]}


def restore_rollouts(state: dict[str, Any], prompts: Sequence[Prompt]) -> Rollouts:
    """The inverse of `rollouts_state`; `prompts` contain those of the rollouts."""
    state = move_data_to_device(state, torch.device("cpu"))
    values = {name: FIELDS[name].load(saved) for name, saved in state.items() if saved is not None}
    by_id = {prompt.id: prompt for prompt in prompts}
    return Rollouts(**values | {"prompts": [by_id[i] for i in state["prompts"]]})
