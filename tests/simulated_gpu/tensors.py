"""Tensors that report a CUDA device and compute on the CPU, under PyTorch's rules about devices.

Every operation passes `dispatch`, which refuses a mix of devices as a GPU does, and counts those
that make the CPU wait for the GPU.
"""

from __future__ import annotations

import functools
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.nn.attention.varlen  # noqa: F401  # which registers its operations
from torch import Tensor
from torch._decomp import decomposition_table
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode

import rlzoo
from tests.simulated_gpu import half_precision
from tests.simulated_gpu.device_guard import load_device_guard
from tests.simulated_gpu.memory import memory
from tests.simulated_gpu.products import PRODUCTS
from tests.simulated_gpu.varlen_attention import varlen_attention, varlen_attention_backward

PACKAGE = f"{Path(rlzoo.__file__).parent}/"
aten = torch.ops.aten
CPU = torch.device("cpu")
COPY = aten.copy_.default
COPIES = {aten._to_copy.default, COPY, aten.copy.default}
INDEXING = {  # takes indices on the CPU for values on a GPU, but not the reverse
    aten.index.Tensor,
    aten._unsafe_index.Tensor,
    aten.index_put_.default,
    aten.index_put.default,
    aten._index_put_impl_.default,
    aten._unsafe_index_put.default,
}
TAKES_CPU_SCALARS = {  # as all pointwise operations do: CPU tensors without dimensions
    aten.where.self,
    aten.fill_.Tensor,
    aten.fill.Tensor,
    aten.masked_fill.Tensor,
    aten.masked_fill_.Tensor,
    aten._fused_adamw_.default,
    aten._foreach_mul_.Tensor,
}
HAS_DYNAMIC_SHAPE = {  # the CPU has to know how much comes out
    aten.nonzero.default,
    aten.masked_select.default,
    aten._unique2.default,
    aten.unique_dim.default,
    aten.unique_consecutive.default,
    aten.equal.default,
}
MAY_WAIT = {
    *COPIES,
    *INDEXING,
    *HAS_DYNAMIC_SHAPE,
    aten._local_scalar_dense.default,
    aten.repeat_interleave.Tensor,
}
KERNELS: Mapping[Any, Callable[..., Any]] = {
    **PRODUCTS,
    torch.ops.torch_attn._varlen_attn.default: varlen_attention,
    torch.ops.torch_attn._varlen_attn_backward.default: varlen_attention_backward,
    aten._fused_sdp_choice.default: lambda *_, **__: 0,  # the plain implementation
    aten._softmax.default: half_precision.softmax,
    aten._softmax_backward_data.default: half_precision.softmax_backward,
    aten.histc.default: half_precision.histc,
    aten._fused_rms_norm.default: decomposition_table[aten._fused_rms_norm.default],
    aten._fused_rms_norm_backward.default: decomposition_table[
        aten._fused_rms_norm_backward.default
    ],
}

synchronizations: Counter[str] = Counter()  # waits for the GPU, by line of rlzoo's source
cuda_only_groups: set[str] = set()  # names of process groups that stand for NCCL's


class SimulatedCudaTensor(Tensor):
    """A tensor of a GPU.

    Attributes:
        values: the same on the CPU.
    """

    values: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def __new__(cls, values: Tensor, device: torch.device) -> SimulatedCudaTensor:
        memory.add(values)
        tensor: SimulatedCudaTensor = Tensor._make_wrapper_subclass(
            cls,
            values.size(),
            strides=values.stride(),
            dtype=values.dtype,
            storage_offset=values.storage_offset(),
            device=device,
        )
        tensor.values = values
        return tensor

    @classmethod
    def __torch_dispatch__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        return dispatch(func, args, kwargs or {})

    def __repr__(self, **_: Any) -> str:
        return f"SimulatedCudaTensor({self.values!r}, device={self.device})"

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.values.detach().__reduce_ex__(protocol)

    def __array__(self, *_: Any, **__: Any) -> Any:
        return self.numpy()

    def numpy(self, *_: Any, **__: Any) -> Any:
        raise TypeError(f"can't convert {self.device} device type tensor to numpy")

    def tolist(self) -> Any:
        return self.cpu().tolist()

    def data_ptr(self) -> int:
        return self.values.data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        return self.values.untyped_storage()

    def is_pinned(self, *_: Any) -> bool:
        return False

    def record_stream(self, _: Any) -> None:
        pass

    @property
    def data(self) -> Tensor:
        return self.detach()

    @data.setter
    def data(self, new: Tensor) -> None:
        if not isinstance(new, SimulatedCudaTensor):
            self.become_cpu_tensor(new)
            return
        Tensor.data.__set__(self, new)  # type: ignore[attr-defined]
        self.values = new.values

    def become_cpu_tensor(self, values: Tensor) -> None:
        """As `torch.utils.swap_tensors`, which refuses a tensor that a graph refers to."""
        is_parameter = isinstance(self, torch.nn.Parameter)
        other = torch.nn.Parameter(values, self.requires_grad) if is_parameter else values.detach()
        self.__class__, other.__class__ = other.__class__, self.__class__
        self.__dict__, other.__dict__ = other.__dict__, self.__dict__
        torch._C._swap_tensor_impl(self, other)


class SimulatedCuda(TorchDispatchMode):
    """Dispatches here what has no CUDA tensor among its arguments: factories and collectives."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled, and the wrapper would slow every operation

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if DTensor in types:  # it calls the operation again, with its local tensor
            return NotImplemented
        return dispatch(func, args, kwargs or {})


def dispatch(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Computes an operation on the CPU, and returns tensors of the device that it belongs to.
    A short run has a hundred thousand operations, so the common case makes few calls."""
    tensors: list[Tensor] = []
    cpu_args = unwrap(args, tensors)
    cpu_kwargs = dict(zip(kwargs, unwrap(kwargs.values(), tensors), strict=True)) if kwargs else {}
    on_gpu = [x for x in tensors if isinstance(x, SimulatedCudaTensor)]
    target = kwargs.get("device")
    kernel, may_wait, is_collective = traits_of(func)
    if is_collective:
        check_collective(args, tensors)
    if not on_gpu and (target is None or torch.device(target).type != "cuda"):
        return func(*args, **kwargs)
    if len(tensors) > 1:
        check_devices(func, args, tensors)
    if may_wait and waits(func, args, kwargs):
        count_synchronization()
    if target is not None:
        device = indexed(torch.device(target))
        cpu_kwargs["device"] = CPU
    else:
        device = args[0].device if func is COPY else on_gpu[0].device
    cpu_kwargs.pop("pin_memory", None)
    outputs = kernel(*cpu_args, **cpu_kwargs)
    if isinstance(outputs, Tensor):
        return wrap(outputs, tensors, device)
    return map_tensors(lambda output: wrap(output, tensors, device), outputs)


class Traits(NamedTuple):
    """Of an operation, whatever its arguments."""

    kernel: Callable[..., Any]
    may_wait: bool
    is_collective: bool


@functools.cache
def traits_of(func: Any) -> Traits:
    return Traits(KERNELS.get(func, func), func in MAY_WAIT, func.namespace == "c10d")


def unwrap(values: Iterable[Any], found: list[Tensor]) -> list[Any]:
    """Arguments with the CPU's tensors for those of a GPU. Adds all their tensors to `found`."""
    results = []
    for value in values:
        kind = type(value)
        if kind is list or kind is tuple:
            value = kind(unwrap(value, found))
        elif kind is not int and isinstance(value, Tensor):  # which is slow to say no
            found.append(value)
            if isinstance(value, SimulatedCudaTensor):
                value = value.values
        results.append(value)
    return results


def wrap(output: Tensor, inputs: Sequence[Tensor], device: torch.device) -> Tensor:
    """A result as a tensor of its device. An operation in place returns its input."""
    for tensor in reversed(inputs):
        if output is (tensor.values if isinstance(tensor, SimulatedCudaTensor) else tensor):
            return tensor
    return SimulatedCudaTensor(output, device) if device.type == "cuda" else output


def indexed(device: torch.device) -> torch.device:
    """The current GPU for `cuda`; any other device as it is."""
    if device.type == "cuda" and device.index is None:
        return torch.device("cuda", load_device_guard().exchange_device(-1))
    return device


def map_tensors(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    """The arguments or results of an operation with other tensors; `pytree` takes ten times as
    long."""
    if isinstance(value, Tensor):
        return function(value)
    if type(value) in (list, tuple):
        return type(value)([map_tensors(function, x) for x in value])
    if type(value) is dict:
        return {name: map_tensors(function, x) for name, x in value.items()}
    return value


def check_devices(func: Any, args: Sequence[Any], tensors: Sequence[Tensor]) -> None:
    """
    Raises:
        RuntimeError: a GPU would not take these tensors together.
    """
    devices = {x.device for x in tensors}
    if len(devices) < 2 or func in COPIES or func.namespace == "c10d":
        return
    on_cpu = [x for x in tensors if x.device.type == "cpu"]
    first = args[0].device if isinstance(args[0], Tensor) else None
    written = func._schema.arguments[0].alias_info
    if len(devices) > 2 or not on_cpu:
        mixed = True
    elif func in INDEXING:
        values = args[2] if len(args) > 2 else None
        mixed = first in (None, CPU) or (
            isinstance(values, Tensor) and values.device != first and values.dim() > 0
        )
    elif written is not None and written.is_write and first == CPU:
        mixed = True
    else:
        takes_scalars = torch.Tag.pointwise in func.tags or func in TAKES_CPU_SCALARS
        mixed = not takes_scalars or any(x.dim() for x in on_cpu)
    if mixed:
        names = " and ".join(sorted(map(str, devices), reverse=True))
        raise RuntimeError(
            "Expected all tensors to be on the same device, but found at least two devices,"
            f" {names}! ({func} at {rlzoo_line()})"
        )


def check_collective(args: Sequence[Any], tensors: Sequence[Tensor]) -> None:
    """
    Raises:
        RuntimeError: NCCL would not take a tensor.
    """
    groups = [x for x in args if isinstance(x, torch.ScriptObject) and "ProcessGroup" in str(x)]
    names = {dist.ProcessGroup.unbox(x).group_name for x in groups}
    if names & cuda_only_groups and any(x.device.type == "cpu" for x in tensors):
        raise RuntimeError("No backend type associated with device type cpu")


def waits(func: Any, args: Sequence[Any], kwargs: Any) -> bool:
    """Whether the CPU waits for the GPU in an operation of MAY_WAIT, as
    `torch.cuda.set_sync_debug_mode` has it."""
    if func is aten._local_scalar_dense.default or func in HAS_DYNAMIC_SHAPE:
        return True
    if func in COPIES and not args[0].numel():
        return False
    if func is COPY:
        non_blocking = kwargs.get("non_blocking", len(args) > 2 and args[2])
        return args[0].device != args[1].device and not non_blocking
    if func is aten._to_copy.default:
        target = kwargs.get("device")
        moved = target is not None and torch.device(target).type != args[0].device.type
        return moved and not kwargs.get("non_blocking")
    if func in INDEXING:  # a mask is turned into indices
        return any(isinstance(x, Tensor) and x.dtype == torch.bool for x in args[1])
    return func is aten.repeat_interleave.Tensor and kwargs.get("output_size") is None


def count_synchronization() -> None:
    synchronizations[rlzoo_line()] += 1


def rlzoo_line() -> str:
    """The line of rlzoo's source that is being executed: `engines/rows.py:56`."""
    for frame, line in traceback.walk_stack(None):
        if frame.f_code.co_filename.startswith(PACKAGE):
            return f"{frame.f_code.co_filename.removeprefix(PACKAGE)}:{line}"
    return "elsewhere"
