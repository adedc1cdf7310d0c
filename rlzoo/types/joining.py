"""Joins the responses of several `Rollouts`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from rlzoo.errors import UserError
from rlzoo.types.prompts import InputKey, Prompt
from rlzoo.types.rollout_fields import FIELDS, RolloutFields

if TYPE_CHECKING:
    from torch import Tensor


def join_rollouts[AnyRollouts: RolloutFields](
    parts: Sequence[AnyRollouts], prompts: list[Prompt], group_ids: Tensor
) -> AnyRollouts:
    """Concatenates the responses of several `Rollouts` in order.

    Args:
        group_ids: [N] index of each response's prompt in `prompts`.
    """
    sizes = [part.sizes for part in parts]
    values: dict[str, Any] = {
        name: declared.join([getattr(part, name) for part in parts], sizes)
        for name, declared in FIELDS.items()
    }
    values.update(prompts=prompts, group_ids=group_ids)
    return replace(parts[-1], **values)


def merge_groups[AnyRollouts: RolloutFields](parts: Sequence[AnyRollouts]) -> AnyRollouts:
    """Joins `Rollouts` by prompt id, like `Rollouts.join` but without checking them."""
    indices: dict[str, int] = {}  # prompt id -> index in the result
    prompts = list[Prompt]()
    group_ids = list[int]()
    for part in parts:
        for i in part.group_ids.tolist():
            prompt = part.prompts[i]
            if indices.setdefault(prompt.id, len(prompts)) == len(prompts):
                prompts.append(prompt)
            group_ids.append(indices[prompt.id])
    order = sorted(range(len(group_ids)), key=group_ids.__getitem__)
    return join_rollouts(parts, prompts, parts[0].group_ids.new_tensor(group_ids)).at(order)


def with_tensors[AnyRollouts: RolloutFields](rollouts: AnyRollouts) -> AnyRollouts:
    """Returns the rollouts with tensors for the rewards and scores that a hook has assigned."""
    # Imported lazily: this module loads torch.
    from rlzoo.types.conversion import as_response_values, as_vector

    count = len(rollouts)
    rewards = as_vector(rollouts.rewards, "rollouts.rewards has", count).float()
    scores: dict[str, Any] = {}
    for name, values in rollouts.scores.items():
        source = f"rollouts.scores[{name!r}] has"
        scores[name] = as_response_values(values, source, count, "the score", keeps_discrete=True)
    return replace(rollouts, rewards=rewards, scores=scores)


def check_joinable(parts: Sequence[RolloutFields]) -> None:
    """Raises a UserError if the `Rollouts` from a user's hook cannot be joined."""
    if not parts:
        raise UserError(
            "Rollouts.join() got an empty list. To create empty rollouts, use `rollouts.at([])`."
        )
    inputs: dict[str, InputKey] = {}
    for prompt in (prompt for part in parts for prompt in part.prompts):
        if inputs.setdefault(prompt.id, prompt.input_key) != prompt.input_key:
            raise UserError(
                f"Two different prompts have the id {prompt.id!r}, so they cannot form one"
                " group. Give each its own name in generator.new_prompt(parent, name)."
            )
    for part in parts:
        check_score_counts(part)


def check_score_counts(rollouts: RolloutFields) -> None:
    """Raises a UserError unless rewards and scores have one entry for each response."""
    counts = {f"scores[{name!r}]": len(values) for name, values in rollouts.scores.items()}
    for name, count in {"rewards": len(rollouts.rewards), **counts}.items():
        if count != len(rollouts):
            raise UserError(
                f"rollouts.{name} has {count} entries for {len(rollouts)} responses. It needs one"
                " entry per response."
            )
