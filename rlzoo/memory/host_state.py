"""Moves weights, buffers and optimizer states from a GPU to host memory, and back.

A parameter keeps its identity and its device, and only loses its data. If its device changed,
PyTorch would drop its gradient accumulator, on which DDP has its hooks. While the data is away, the
modules hold a copy in host memory instead, so they can be read and saved at any time.
"""

from collections.abc import Iterable, Iterator, MutableMapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._python_dispatch import is_traceable_wrapper_subclass


class Slot(NamedTuple):
    """A reference to a tensor in a module or an optimizer: a dictionary and a key in it."""

    holder: MutableMapping[str, Any]
    key: str


class MovedTensor(NamedTuple):
    original: Tensor  # the GPU tensor, emptied of its data
    host: Tensor
    # The places that hold the tensor. A tied weight has several.
    slots: list[Slot]


class HostState:
    """Tracks the tensors that have been moved to host memory, and moves them back.

    Frozen weights are copied each time too, since a callback may have changed them.
    """

    def __init__(self) -> None:
        self.moved: list[MovedTensor] = []
        # The host copy of each tensor, by its `id`. The buffers are reused, because copying into
        # new memory is several times slower.
        self.host_buffers: dict[int, Tensor] = {}

    @property
    def num_bytes(self) -> int:
        return sum(tensor.host.nbytes for tensor in self.moved)

    def move_out(self, modules: Iterable[nn.Module], optimizers: Iterable[Optimizer]) -> None:
        """Moves the GPU tensors of these modules and optimizers to host memory."""
        for tensor, slots in gpu_tensors(holders(modules, optimizers)).items():
            host = self.host_buffer(tensor).copy_(tensor.detach())
            self.moved.append(MovedTensor(tensor, host, slots))
            fill(slots, stand_in(tensor, host))
            tensor.data = tensor.new_empty(0)
        self.host_buffers = {id(tensor.original): tensor.host for tensor in self.moved}

    def host_buffer(self, tensor: Tensor) -> Tensor:
        buffer = self.host_buffers.get(id(tensor))
        if buffer is not None and (buffer.shape, buffer.dtype) == (tensor.shape, tensor.dtype):
            return buffer
        return torch.empty_like(tensor, device="cpu")

    def bring_back(self, device: torch.device | None = None) -> None:
        """Restores each tensor's data, and puts the tensor back into its modules or optimizer.

        Args:
            device: where to put the data; None is the tensor's own device. After a move to any
                other device, training under DDP cannot continue.
        """
        # One tensor at a time, so that an error or Ctrl-C leaves each one either moved or restored.
        while self.moved:
            original, host, slots = self.moved[-1]
            original.data = host.to(device or original.device)
            fill(slots, original)
            self.moved.pop()


def stand_in(tensor: Tensor, host: Tensor) -> Tensor:
    """Returns the placeholder that a module or optimizer holds while a tensor is offloaded."""
    if not isinstance(tensor, nn.Parameter):
        return host
    parameter = nn.Parameter(host, tensor.requires_grad)
    # The scales of a 4-bit weight stay on the GPU.
    if hasattr(tensor, "quant_state"):
        vars(parameter)["quant_state"] = tensor.quant_state
    return parameter


def holders(
    modules: Iterable[nn.Module], optimizers: Iterable[Optimizer]
) -> Iterator[MutableMapping[str, Any]]:
    """Yields the dictionaries that hold parameters, buffers and optimizer states."""
    for root in modules:
        for module in root.modules():
            yield module._parameters
            yield module._buffers
    for optimizer in optimizers:
        yield from (x for x in optimizer.state.values() if isinstance(x, MutableMapping))


def gpu_tensors(holders: Iterable[MutableMapping[str, Any]]) -> dict[Tensor, list[Slot]]:
    """Maps each GPU tensor to the (dictionary, key) pairs that refer to it.

    Tensor subclasses whose data is in inner tensors, such as some quantized ones, are left out. The
    4-bit weights of `model.quantization` are included.
    """
    slots: dict[Tensor, list[Slot]] = {}
    for holder in holders:
        for key, value in holder.items():
            is_on_gpu = isinstance(value, Tensor) and value.is_cuda
            if is_on_gpu and not is_traceable_wrapper_subclass(value):
                slots.setdefault(value, []).append(Slot(holder, key))
    return slots


def fill(slots: Iterable[Slot], tensor: Tensor) -> None:
    for holder, key in slots:
        holder[key] = tensor
