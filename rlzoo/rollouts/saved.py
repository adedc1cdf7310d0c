"""Copies, saves and restores rollouts that have not trained yet, for checkpoints."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from lightning.pytorch.utilities import move_data_to_device

from rlzoo.types import Prompt, Rollouts
from rlzoo.types.rollout_fields import FIELDS


def copy_rollouts(rollouts: Rollouts) -> Rollouts:
    """Returns a copy that is unaffected by rescoring the original. Token tensors are shared."""
    return replace(rollouts.at(range(len(rollouts))), failed=dict(rollouts.failed))


def rollouts_state(rollouts: Rollouts) -> dict[str, Any]:
    saved = {name: FIELDS[name].save(value) for name, value in rollouts.present_fields().items()}
    return dict.fromkeys(FIELDS) | saved | {"prompts": [prompt.id for prompt in rollouts.prompts]}


def restore_rollouts(state: dict[str, Any], prompts: Sequence[Prompt]) -> Rollouts:
    """Rebuilds rollouts from `rollouts_state`, and looks up their prompts by id in `prompts`."""
    state = move_data_to_device(state, torch.device("cpu"))
    values = {name: FIELDS[name].load(saved) for name, saved in state.items() if saved is not None}
    by_id = {prompt.id: prompt for prompt in prompts}
    values["prompts"] = [by_id[i] for i in state["prompts"]]
    return Rollouts(**values)
