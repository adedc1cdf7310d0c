"""Single responses that an algorithm keeps for later steps."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypedDict, cast

from rlzoo.types.fields import PerStep
from rlzoo.types.rollout_fields import FIELDS, RolloutFields

if TYPE_CHECKING:
    from torch import Tensor


class StoredResponse(TypedDict):
    """A response for experience replay, in types that a checkpoint may hold; see `Rollouts`.

    Every stored response has at least these keys. Other fields of `Rollouts` may add more.
    """

    prompt_id: str
    token_ids: Tensor  # [L] int32
    # [L] float32, each token's log-prob in nats, under the policy that generated the response.
    logprobs: Tensor
    policy_version: int
    reward: float
    parts: dict[str, float]
    verdict: int
    truncated: bool
    answer: str | None
    generated: Tensor | None  # [L] bool
    episode: dict[str, Any] | None


def store_response(rollouts: RolloutFields, i: int) -> StoredResponse:
    """Returns response i as a dictionary; see `Rollouts.store`."""
    stored: dict[str, Any] = {"prompt_id": rollouts.prompts[int(rollouts.group_ids[i])].id}
    for name, declared in FIELDS.items():
        if declared.key:
            value = getattr(rollouts, name)
            stored[declared.key] = None if value is None else declared.item(value, i)
    return cast(StoredResponse, stored)


def restore_responses[AnyRollouts: RolloutFields](
    step: AnyRollouts, responses: Sequence[StoredResponse]
) -> AnyRollouts:
    """Converts responses saved for experience replay into rollouts of the rollout step `step`.

    See `Rollouts.from_stored`.
    """
    import torch

    empty = step.at([]).without_totals()
    if not responses:
        return empty
    sizes = [len(response["token_ids"]) for response in responses]
    values: dict[str, Any] = {}
    for name, declared in FIELDS.items():
        if not isinstance(declared, PerStep):
            items = [x.get(declared.key) if declared.key else None for x in responses]
            values[name] = declared.from_items(items, sizes)
    groups = {prompt.id: group for group, prompt in enumerate(step.prompts)}
    values["group_ids"] = torch.tensor([groups[x["prompt_id"]] for x in responses])
    return replace(empty, **values)
