"""Tells the rewards that `extend_rollouts` has assigned from those that it has left alone.

A reward that compares responses scores the latter again once the groups are joined. Values cannot
tell them apart, since the hook may assign a response the score that it has.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

ASSIGNED = -1  # in place of a serial number
# The names of torch's in-place operations that write only some elements begin with these.
PARTIAL_WRITES = ("__setitem__", "index_", "masked_", "scatter_", "put_")
UNWRITTEN = 0.123456789  # shows the elements that such an operation leaves out


class ProvisionalRewards(Tensor):
    """Rewards that record writes. Views, selections and concatenations keep the record. All other
    results are plain tensors, whose elements count as assigned.

    Attributes:
        plain: the same memory as a plain tensor.
        owners: for each element, the serial number of the response that has got it as its score.
            It has the same strides and offset, so that it has the same views.
    """

    plain: Tensor
    owners: Tensor

    @classmethod
    def of(cls, values: Tensor, owners: Tensor) -> ProvisionalRewards:
        rewards = values.as_subclass(cls)
        rewards.plain = values
        rewards.owners = owners
        return rewards

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        arguments = as_plain([*args])
        options = {key: as_plain(value) for key, value in kwargs.items()}
        result = func(*arguments, **options)
        target = kwargs.get("out", args[0] if args else None)
        if func is torch.cat and isinstance(target, list | tuple):
            return cls.of(result, func([*map(owners_of, target)], *arguments[1:], **options))
        if not isinstance(target, cls):
            return result
        if name == "__getitem__":
            return cls.of(result, target.owners[arguments[1]])
        if name.endswith("_") and name.startswith(PARTIAL_WRITES):
            probe = torch.full_like(target.plain, UNWRITTEN)
            func(probe, *arguments[1:], **options)
            target.owners[probe != UNWRITTEN] = ASSIGNED
        elif result is target.plain and (name.endswith("_") or "out" in kwargs):
            target.owners.fill_(ASSIGNED)
        return target.follow_views(result)

    def follow_views(self, result: Any) -> Any:
        """The result of an operation, which records writes if it shares this tensor's memory."""
        if type(result) is tuple:
            return tuple(map(self.follow_views, result))
        memory = self.plain.untyped_storage()
        if not isinstance(result, Tensor) or result.untyped_storage() is not memory:
            return result
        owners = self.owners.as_strided(result.shape, result.stride(), result.storage_offset())
        return self.of(result, owners)

    def __deepcopy__(self, memo: dict[int, Any]) -> ProvisionalRewards:
        return self.of(self.plain.clone(), self.owners.clone())

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Checkpoints get a plain tensor."""
        plain: object = self.plain
        return plain.__reduce_ex__(protocol)


def as_plain(value: Any) -> Any:
    """A tensor, or nested lists of tensors, without the record of writes."""
    if isinstance(value, ProvisionalRewards):
        return value.plain
    return type(value)(map(as_plain, value)) if type(value) in (list, tuple) else value


def owners_of(rewards: Tensor) -> Tensor:
    """`ProvisionalRewards.owners` of any tensor."""
    if isinstance(rewards, ProvisionalRewards):
        return rewards.owners
    return torch.full(rewards.shape, ASSIGNED)
