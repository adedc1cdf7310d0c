"""Clips gradients by the norm of each parameter group, or by a norm that several groups share."""

import math
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from rlzoo.models.gather import full_tensor

Group = dict[str, Any]


def group_name(groups: Sequence[Group], index: int) -> str:
    """Returns the name of an optimizer's parameter group, after giving it one if it has none."""
    return str(groups[index].setdefault("name", f"group_{index}" if index else "policy"))


def joint_norms(keys: Mapping[int, Hashable], norms: Mapping[int, float]) -> dict[Any, float]:
    """Combines the norms of the groups that have the same key. Both arguments are by index."""
    members = defaultdict(list)
    for index, norm in norms.items():
        members[keys[index]].append(norm)
    return {key: math.hypot(*values) for key, values in members.items()}


def norms_by_name(groups: Sequence[Group], norms: Mapping[int, float]) -> dict[str, float]:
    """Returns the gradient norms to log. Groups with the same name get their joint norm."""
    return joint_norms({index: group_name(groups, index) for index in norms}, norms)


def clipping_norms(groups: Sequence[Group], norms: Mapping[int, float]) -> dict[int, float]:
    """Returns the norm by which each group is clipped, by the group's index.

    That is the joint norm of all groups with the same `clip_group`, or the group's own norm if it
    has none.

    Args:
        norms: the gradient norm of each group that this update trains, by index.
    """
    keys: dict[int, Hashable] = {}
    for index in norms:
        clip_group = groups[index].get("clip_group")
        keys[index] = index if clip_group is None else str(clip_group)
    joint = joint_norms(keys, norms)
    return {index: joint[key] for index, key in keys.items()}


def clip_gradients(optimizer: Optimizer, limit: float, frozen: Collection[str]) -> dict[str, float]:
    """Clips each parameter group, and drops the gradients of `frozen` groups.

    Returns the norms before clipping, by name.
    """
    groups = optimizer.param_groups
    norms: dict[int, float] = {}
    for index, group in enumerate(groups):
        if group_name(groups, index) in frozen:
            for parameter in group["params"]:
                parameter.grad = None
        if any(parameter.grad is not None for parameter in group["params"]):
            norms[index] = gradient_norm(group["params"])
    for index, norm in clipping_norms(groups, norms).items():
        clip_with_norm(groups[index]["params"], limit, norm)
    return norms_by_name(groups, norms)


def gradient_norm(parameters: Iterable[Tensor]) -> float:
    """Returns the joint norm of the parameters' gradients. All ranks must call it."""
    gradients = split_by_sharding(x.grad for x in parameters if x.grad is not None)
    return math.hypot(*(float(full_tensor(nn.utils.get_total_norm(x))) for x in gradients))


def clip_with_norm(parameters: Iterable[Tensor], limit: float, norm: float) -> None:
    """Scales the gradients down by limit / norm, if `norm` exceeds the limit."""
    for part in split_by_sharding(parameters):
        nn.utils.clip_grads_with_norm_(part, limit, torch.tensor(norm))


def split_by_sharding(tensors: Iterable[Tensor]) -> list[list[Tensor]]:
    """Separates FSDP's shards from whole tensors, since foreach kernels can't mix them."""
    parts: dict[bool, list[Tensor]] = defaultdict(list)
    for tensor in tensors:
        parts[isinstance(tensor, DTensor)].append(tensor)
    return list(parts.values())
