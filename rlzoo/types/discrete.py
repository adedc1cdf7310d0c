"""Lets boolean and integer loss inputs (`Credit.targets`) act as floats or as their own dtype.

A microbatch holds every target as float32, and losses rely on that in expressions such as `1 -
batch.flag` or `batch.count.mean()`. The tensor classes here stay float32 in every operation that
accepts floats. They convert to their original type in operations that do not, such as `&` or
indexing.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, ClassVar

import torch
from torch import Tensor

from rlzoo.errors import is_out_of_memory

# These operations only move or pick values, so their results are still booleans or integers.
REARRANGING = frozenset(
    {
        *("__getitem__", "amax", "amin", "clone", "contiguous", "cpu", "detach", "expand"),
        *("expand_as", "flatten", "flip", "gather", "repeat", "reshape", "roll", "squeeze"),
        *("transpose", "unsqueeze", "view", "view_as", "reshape_as", "permute", "narrow"),
        *("index_select", "masked_select", "repeat_interleave", "take_along_dim"),
        *("to", "cuda", "unbind", "split", "chunk", "clamp", "clamp_min", "clamp_max", "clip"),
        *("masked_fill", "masked_fill_"),
    }
)
# These operations accept floats in their first argument. Only their mask or index is converted.
INDEXING = REARRANGING | {"__setitem__"}
# PyTorch raises these errors if an operation does not support a dtype. It does so before it changes
# any tensor, so the operation can be retried.
REFUSALS = (RuntimeError, TypeError, IndexError)


class DiscreteFloats(Tensor):
    """A float32 tensor that stands for booleans or for integers.

    Attributes:
        original_dtypes: the types to try, in this order, if an operation refuses floats.
    """

    original_dtypes: ClassVar[tuple[torch.dtype, ...]] = (torch.bool, torch.int64)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        # PyTorch's default would memoize the copy under the id of a temporary tensor. Another
        # tensor may reuse that id, and would then get the wrong copy.
        return self.clone()

    def mark(self, result: Tensor | tuple[Tensor, ...]) -> Any:
        """Gives this tensor's class to the float32 results of an operation on it."""
        if isinstance(result, tuple):
            return tuple(map(self.mark, result))
        return result.as_subclass(type(self)) if result.dtype == torch.float32 else result

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        operation = getattr(func, "__name__", "")
        is_write = operation == "__setitem__" or (operation.endswith("_") and operation[0] != "_")

        def call(choice: int | None) -> Any:
            named = {name: unwrap(value, choice) for name, value in (kwargs or {}).items()}
            operands = unwrap(args, choice)
            result = func(*operands, **named)
            if is_write and choice is not None and isinstance(args[0], DiscreteFloats):
                # The operation has written to a copy of the tensor in its original type.
                unwrap(args[0], None).copy_(operands[0])
            return result

        def marked(result: Any) -> Any:
            is_discrete = operation in REARRANGING and args and isinstance(args[0], DiscreteFloats)
            if not is_discrete or any(map(is_fraction, [*args, *(kwargs or {}).values()])):
                return result
            return args[0].mark(result)

        try:
            return marked(call(None))
        except REFUSALS as error:
            if is_out_of_memory(error):
                raise
        if operation in INDEXING and args and isinstance(args[0], DiscreteFloats):
            with suppress(*REFUSALS):
                return marked(func(unwrap(args[0], None), *args[1:], **(kwargs or {})))
        with suppress(*REFUSALS):
            return call(0)
        return call(-1)


class BooleanFloats(DiscreteFloats):
    original_dtypes = (torch.bool,)


class IntegerFloats(DiscreteFloats):
    original_dtypes = (torch.int64,)


def is_fraction(value: object) -> bool:
    return isinstance(value, float) and not value.is_integer()


def unwrap(value: Any, choice: int | None) -> Any:
    """Replaces each `DiscreteFloats` in an argument by a plain tensor.

    Args:
        choice: selects the dtype, as an index into the tensor's `original_dtypes`. None keeps
            float32, and shares the tensor's memory.
    """
    if isinstance(value, DiscreteFloats):
        floats = value.as_subclass(Tensor)
        return floats if choice is None else floats.to(value.original_dtypes[choice])
    if isinstance(value, list | tuple) and not isinstance(value, torch.Size):
        items = [unwrap(item, choice) for item in value]
        return items if isinstance(value, list) else tuple(items)
    return value


def keep_mark(old: Tensor | None, new: Tensor) -> Tensor:
    """Casts `new` to the `DiscreteFloats` subclass of `old`, the tensor that it replaces.

    This applies only if `new` is a float tensor.
    """
    if isinstance(old, DiscreteFloats) and new.is_floating_point():
        return new.as_subclass(type(old))
    return new


def mark_discrete(padded: Tensor, values: Tensor | Sequence[Tensor]) -> Tensor:
    """Marks the [B, T] floats `padded` as `DiscreteFloats` if `values` are booleans or integers."""
    rows = [values] if isinstance(values, Tensor) else values
    if any(row.is_floating_point() for row in rows):
        return padded
    is_boolean = all(row.dtype == torch.bool for row in rows)
    return padded.as_subclass(BooleanFloats if is_boolean else IntegerFloats)
