"""Tracks which rewards `extend_rollouts` has assigned, and which it has left unchanged.

A reward that compares responses rescores the unchanged ones after the groups are joined. The values
alone cannot tell the two apart, since the hook may assign a response the score that it already has.
So each score has a unique marker in a second tensor, and every copy and write is repeated on that
tensor. A reward counts as unchanged if it still has its own response's marker.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

# Names of torch functions that copy elements, or that overwrite only selected elements. Names are
# compared without leading and trailing underscores, so each name also covers the in-place form.
COPYING = frozenset(
    {
        *("clone", "contiguous", "copy", "to", "cpu", "cuda", "float", "double", "type", "type_as"),
        *("cat", "concat", "concatenate", "stack", "hstack", "vstack", "repeat", "tile"),
        *("repeat_interleave", "reshape", "flatten", "ravel", "flip", "roll"),
        *("getitem", "index_select", "masked_select", "gather", "take", "take_along_dim", "where"),
        *("setitem", "index_fill", "index_copy", "index_put", "put", "scatter", "masked_fill"),
        *("masked_scatter", "index_add", "scatter_add"),
        *("empty_like", "zeros_like", "ones_like", "full_like"),
        *("new_empty", "new_zeros", "new_ones", "new_full"),
    }
)
# To detect whether `extend_rollouts` overwrites a reward, each reward is tagged with a unique
# number, its marker. Markers count down from this value. No such hook assigns rewards in this
# range, and float32 represents millions of markers exactly.
FIRST_MARKER = -1000.25


def markers_of(positions: Tensor) -> Tensor:
    """Returns a unique tag for each reward, [N], from its response's index in the step."""
    return FIRST_MARKER - positions.to(torch.float32)


class ProvisionalRewards(Tensor):
    """A reward tensor that tracks which elements `extend_rollouts` has overwritten.

    Each element has a unique tag, its marker, which is passed on to views and copies. All other
    operations return plain tensors.

    Attributes:
        plain: a plain tensor that shares this tensor's memory.
        markers: the marker of each reward. It has the same strides and offset as `plain`, so the
            same views apply.
    """

    plain: Tensor
    markers: Tensor

    @classmethod
    def of(cls, values: Tensor, markers: Tensor) -> ProvisionalRewards:
        rewards = values.as_subclass(cls)
        rewards.plain = values
        rewards.markers = markers
        return rewards

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        options = kwargs or {}

        def call(convert: Callable[[Any], Any]) -> Any:
            return func(*convert([*args]), **{key: convert(x) for key, x in options.items()})

        result = call(as_plain)
        name = getattr(func, "__name__", "")
        target = options.get("out", args[0] if args else options.get("input"))
        is_write = name == "__setitem__" or (result is as_plain(target) and name.endswith("_"))
        is_write = is_write or "out" in options
        is_copying = name.strip("_") in COPYING
        if isinstance(target, cls) and is_write:
            if is_copying:
                call(as_markers)
            else:
                target.markers.zero_()
        elif name == "copy_" and result._base is None and result.is_floating_point():
            return cls.of(result, result.clone().copy_(as_markers(args[1])))
        is_new = isinstance(result, Tensor) and not shares_memory(result, as_plain(target))
        if is_copying and is_new and result.is_floating_point():
            return cls.of(result, call(as_markers))
        return target.follow_views(result) if isinstance(target, cls) else result

    def follow_views(self, result: Any) -> Any:
        """If `result` is a view of this tensor, wraps it so that its writes are tracked too."""
        if type(result) is tuple:
            return tuple(map(self.follow_views, result))
        if not shares_memory(result, self.plain):
            return result
        markers = self.markers.as_strided(result.shape, result.stride(), result.storage_offset())
        return self.of(result, markers)

    def __copy__(self) -> ProvisionalRewards:
        return self.of(self.plain, self.markers)

    def __deepcopy__(self, memo: dict[int, Any]) -> ProvisionalRewards:
        return self.of(self.plain.clone(), self.markers.clone())

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickles as a plain tensor, so that checkpoints do not contain this class."""
        plain: object = self.plain
        return plain.__reduce_ex__(protocol)


def shares_memory(first: object, second: object) -> bool:
    if not isinstance(first, Tensor) or not isinstance(second, Tensor):
        return False
    return first.untyped_storage() is second.untyped_storage()


def as_plain(value: Any) -> Any:
    """Converts each `ProvisionalRewards` to a plain tensor, also within nested lists."""
    if isinstance(value, ProvisionalRewards):
        return value.plain
    return type(value)(map(as_plain, value)) if type(value) in (list, tuple) else value


def as_markers(value: Any) -> Any:
    """Replaces each `ProvisionalRewards` by `markers`, the tags that identify its rewards.

    Other values stay as they are, since they never equal a marker.
    """
    if isinstance(value, ProvisionalRewards):
        return value.markers
    return type(value)(map(as_markers, value)) if type(value) in (list, tuple) else value
