"""Runs PyTorch code on shape-only tensors, and counts the bytes that they would take.

The tensors report the CPU as their device, because the meta device has no autocast. Small tensors
that do not depend on them keep their values, so that code can branch on positions and lengths.
PyTorch's fake tensors do not allow that, and transformers takes other code paths for them.
"""

import math
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

aten = torch.ops.aten

CPU = torch.device("cpu")
# An operation's result is really computed only if it has at most this many elements. A larger
# result gets a shape but no data.
MAX_VALUES = 2**20
# MoE routers choose their experts with these operations, which return values and indices.
CHOICES = (aten.topk.default, aten.sort.default, aten.sort.stable)


class TooManyOperations(Exception):
    """The code has run more operations than its `ByteCounter` allows."""


class EmptyTensor(Tensor):
    """A tensor that has a shape but holds no data, for use within a `ByteCounter`.

    Attributes:
        meta: an equivalent tensor on the meta device.
    """

    meta: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    def __new__(cls, meta: Tensor) -> Self:
        tensor = Tensor._make_wrapper_subclass(
            cls, meta.shape, meta.stride(), meta.storage_offset(), dtype=meta.dtype, device=CPU
        )
        tensor.meta = meta
        return tensor

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        return without_values(func, args, kwargs or {})

    def data_ptr(self) -> int:
        raise RuntimeError("a non-PyTorch kernel can't run on shape-only tensors")


def remove_values(model: nn.Module) -> None:
    """Replaces the weights and buffers of a model on the meta device by `EmptyTensor`s."""
    for module in model.modules():
        for name, weight in list(module.named_parameters(recurse=False)):
            empty = EmptyTensor(weight.detach().to("meta"))
            setattr(module, name, nn.Parameter(empty, weight.requires_grad))
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, EmptyTensor(buffer.to("meta")))


class ByteCounter(TorchDispatchMode):
    """A context manager that runs code on shape-only tensors and counts allocated bytes.

    Temporary memory that a kernel uses within one operation is not counted.

    Args:
        ignored: shapes of tensors that do not count.
        max_operations: the number of operations after which it raises `TooManyOperations`.

    Attributes:
        allocated, peak: the current and the largest number of bytes.
    """

    def __init__(self, ignored: Collection[tuple[int, ...]], max_operations: float) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.ignored = ignored
        self.operations_left = max_operations
        self.allocated = 0
        self.peak = 0

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        self.operations_left -= 1
        if self.operations_left < 0:
            raise TooManyOperations
        kwargs = kwargs or {}
        inputs = tensors_in((args, kwargs))
        if any(map(is_empty, inputs)) or has_large_result(func, args, kwargs):
            result = without_values(func, args, kwargs)
        else:
            result = func(*args, **kwargs)
        storages = [storage_of(x) for x in inputs]
        for output in tensors_in(result):
            storage = storage_of(output)
            if output.shape not in self.ignored and not any(storage is x for x in storages):
                storages.append(storage)
                self.add(storage.nbytes())
                weakref.finalize(storage, self.add, -storage.nbytes()).atexit = False
        return result

    def add(self, size: int) -> None:
        self.allocated += size
        self.peak = max(self.peak, self.allocated)


def is_empty(tensor: Tensor) -> bool:
    return isinstance(tensor, EmptyTensor) or tensor.is_meta


def storage_of(tensor: Tensor) -> torch.UntypedStorage:
    return (tensor.meta if isinstance(tensor, EmptyTensor) else tensor).untyped_storage()


def has_large_result(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
    """Returns whether an operation's result is too large to compute, as an attention mask may be.

    The operation's inputs are real tensors. The limit is `MAX_VALUES` elements.
    """
    if func.is_view or func._schema.is_mutable:
        return False
    sizes = [x.numel() for x in tensors_in(args)]
    if sizes and torch.Tag.pointwise in func.tags and math.prod(sizes) <= MAX_VALUES:
        return False
    try:
        outputs = tensors_in(on_meta(func, args, kwargs))
    except NotImplementedError, RuntimeError:
        # The shape of the result depends on the values, so it cannot be computed on the meta
        # device.
        return False
    return any(x.numel() > MAX_VALUES for x in outputs)


def without_values(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Simulates an operation when some of its input tensors have only a shape and no values.

    A condition on such tensors, such as a test for NaN, is false. A router is made to choose all
    experts equally often, which is valid because every choice takes the same memory in total.
    """
    if func is aten._local_scalar_dense.default and args[0].dtype == torch.bool:
        return False
    if func._schema.is_mutable and torch.Tag.inplace_view not in func.tags:
        return kwargs.get("out", args[0])
    result = map_tensors(EmptyTensor, on_meta(func, args, kwargs))
    if func in CHOICES and result[1].numel() <= MAX_VALUES and chooses_last(func, args, kwargs):
        indices = torch.arange(result[1].numel()) % args[0].shape[-1]
        return result[0], indices.view(result[1].shape)
    return result


def chooses_last(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
    """Returns whether a `topk` or `sort` call operates on the last dimension."""
    names = [argument.name for argument in func._schema.arguments]
    dim = (dict(zip(names, args, strict=False)) | kwargs).get("dim", -1)
    return dim in (-1, args[0].ndim - 1)


# Computing the shapes of an operation's results on the meta device

# Caches the shape, stride and dtype of each result, because meta kernels are slow. The key is the
# operation with its arguments.
layouts: dict[Any, Any] = {}


def on_meta(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Returns the result of an operation on the meta device."""
    if "device" in kwargs:
        kwargs = kwargs | {"device": torch.device("meta")}
    kernel = grouped_product if func is aten._grouped_mm.default else func
    is_view = func.is_view or func._schema.is_mutable or func is aten._unsafe_view.default
    key = None if is_view else (func, repr(map_tensors(Layout, (args, kwargs))))
    if key in layouts:
        return map_tensors(Layout.tensor, layouts[key], Layout)
    result = kernel(*map_tensors(to_meta, args), **map_tensors(to_meta, kwargs))
    if key is not None:
        layouts[key] = map_tensors(Layout, result)
    return result


class Layout:
    """A tensor's shape, stride and dtype, which determine an operation's output shapes."""

    def __init__(self, tensor: Tensor) -> None:
        self.shape = tuple(tensor.shape)
        self.stride = tensor.stride()
        self.dtype = tensor.dtype

    def __repr__(self) -> str:
        return f"{self.shape}{self.stride}{self.dtype}"

    def tensor(self) -> Tensor:
        return torch.empty_strided(self.shape, self.stride, dtype=self.dtype, device="meta")


def to_meta(tensor: Tensor) -> Tensor:
    return tensor.meta if isinstance(tensor, EmptyTensor) else Layout(tensor).tensor()


def grouped_product(one: Tensor, other: Tensor, offs: Tensor, *_: Any, **__: Any) -> Tensor:
    """A meta kernel for `grouped_mm` and its gradients that accepts any dtype.

    PyTorch's own meta kernel accepts only bfloat16.
    """
    groups = (len(offs),) if one.ndim == other.ndim else ()
    return one.new_empty(*groups, one.shape[-2], other.shape[-1])


def map_tensors(function: Callable[[Any], Any], value: Any, kind: type = Tensor) -> Any:
    """Applies `function` to each tensor in an operation's nested arguments or results.

    PyTorch's `pytree` takes ten times as long.
    """
    if isinstance(value, kind):
        return function(value)
    if isinstance(value, list | tuple):
        items = [map_tensors(function, x, kind) for x in value]
        return items if isinstance(value, list) else tuple(items)
    if isinstance(value, dict):
        return {name: map_tensors(function, x, kind) for name, x in value.items()}
    return value


def tensors_in(value: Any) -> list[Tensor]:
    tensors: list[Tensor] = []
    map_tensors(tensors.append, value)
    return tensors
