"""Moves a rank's shards of the optimizer's states from its GPU to host memory, and back.

Under ZeRO, any float32 copy of the weights and the buffers for gradients move too. The weights
themselves stay: a weight sync gathers them on the GPUs while the engine is awake, and FSDP and ZeRO
cannot gather from host memory, so a hook or a checkpoint could not read them either.

ZeRO keeps many views of a few flat buffers. So whole storages move, and every view is pointed at
the copy. No tensor changes its identity, and all can be read and saved at any time. DeepSpeed's own
`offload_states` is no substitute, since stage 3 allows it only with DeepSpeed's FusedAdam.
"""

import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, UntypedStorage, nn
from torch.optim import Optimizer
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from rlzoo.models.gather import local_shard


class MovedStorage(NamedTuple):
    views: list[Tensor]
    host: Tensor  # [bytes]
    device: torch.device
    # The GPU's storage lives on if other code holds a view of it. The states then return to that
    # storage, since the view would otherwise miss all later updates.
    original: weakref.ref[UntypedStorage]


class HostShards:
    """Tracks the storages that have been moved to host memory, and moves them back."""

    def __init__(self) -> None:
        self.moved: list[MovedStorage] = []
        # The host copy of each storage, by the `id` of its first view. The buffers are reused,
        # because copying into new memory is several times slower.
        self.host_buffers: dict[int, Tensor] = {}

    @property
    def num_bytes(self) -> int:
        return sum(storage.host.nbytes for storage in self.moved)

    def move_out(self, modules: Iterable[nn.Module], optimizers: Iterable[Optimizer]) -> None:
        """Moves the optimizers' GPU tensors to host memory, but no weights of the modules."""
        storages = movable_storages(modules, optimizers)
        while storages:
            storage, views = storages.popitem()
            host = self.host_buffer(views[0], storage.nbytes()).copy_(as_bytes(storage))
            self.moved.append(MovedStorage(views, host, storage.device, weakref.ref(storage)))
            point_at(host.untyped_storage(), views)
        self.host_buffers = {id(storage.views[0]): storage.host for storage in self.moved}

    def host_buffer(self, view: Tensor, num_bytes: int) -> Tensor:
        buffer = self.host_buffers.get(id(view))
        if buffer is not None and len(buffer) == num_bytes:
            return buffer
        return torch.empty(num_bytes, dtype=torch.uint8, device="cpu")

    def bring_back(self, device: torch.device | None = None) -> None:
        """Copies each storage back, and points its views at the copy.

        Args:
            device: where to put the data; None is the storage's own device. After a move to any
                other device, training cannot continue.
        """
        # One storage at a time, so that an error or Ctrl-C leaves each either moved or restored.
        while self.moved:
            views, host, own_device, original = self.moved[-1]
            storage = original() if device is None else None
            if storage is None:
                storage = host.to(device or own_device).untyped_storage()
            else:
                as_bytes(storage).copy_(host)
            point_at(storage, views)
            self.moved.pop()


def as_bytes(storage: UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def point_at(storage: UntypedStorage, views: Iterable[Tensor]) -> None:
    """Makes each tensor a view of `storage`, at the position that it has in its present one."""
    for view in views:
        empty = torch.empty(0, dtype=view.dtype, device=storage.device)
        view.data = empty.set_(storage, view.storage_offset(), view.shape, view.stride())


# Without gradients, the local shard of a DTensor is the tensor that it holds, and not a new view.
@torch.no_grad()
def movable_storages(
    modules: Iterable[nn.Module], optimizers: Iterable[Optimizer]
) -> dict[UntypedStorage, list[Tensor]]:
    """Maps each GPU storage that only the optimizers use to the tensors that are views of it."""
    tensors = (x for optimizer in optimizers for x in optimizer_tensors(optimizer))
    storages: dict[UntypedStorage, list[Tensor]] = {}
    shards = list(gpu_shards(tensors))
    # A view keeps the tensor from which it was taken alive, even if nothing else holds that.
    bases = gpu_shards(shard._base for shard in shards)
    for view in dict.fromkeys([*shards, *bases]):
        storages.setdefault(view.untyped_storage(), []).append(view)
    # An optimizer may hold the weights themselves, as ZeRO-3 is allowed to in float32.
    for shard in gpu_shards(x for module in modules for x in module.parameters()):
        storages.pop(shard.untyped_storage(), None)
    return storages


def gpu_shards(values: Iterable[object]) -> Iterator[Tensor]:
    """Yields this rank's shard of each value that is a tensor on a GPU.

    Other tensor subclasses whose data is in inner tensors, such as quantized ones, are left out.
    """
    shards = (local_shard(value) for value in values if isinstance(value, Tensor))
    return (x for x in shards if x.is_cuda and not is_traceable_wrapper_subclass(x))


def optimizer_tensors(optimizer: Any) -> Iterator[object]:
    """Yields what an optimizer keeps between updates. Not all of it need be tensors."""
    for state in optimizer.state.values():
        yield from state.values() if isinstance(state, Mapping) else ()
    # Only the optimizers of ZeRO have `group_updates`; see `rlzoo.strategies.deepspeed`.
    if updates := getattr(optimizer, "group_updates", None):
        yield from updates.shards
        yield from zero3_tensors(optimizer) if updates.stage_3 else zero2_tensors(optimizer)


def zero3_tensors(optimizer: Any) -> Iterator[object]:
    """Yields ZeRO-3's buffer for gradients, and its view for each parameter."""
    yield optimizer.grad_partitions_flat_buffer
    yield from optimizer._DeepSpeedZeroOptimizer_Stage3__param_id_to_grad_partition.values()


def zero2_tensors(optimizer: Any) -> Iterator[object]:
    """Yields the gradients of ZeRO-1 or ZeRO-2, and each parameter's views of the flat states.

    These stages hold gradients only between the rehearsal and the first update.
    """
    for gradients in (*optimizer.averaged_gradients.values(), *optimizer.all_grad_tensors.values()):
        yield from gradients or ()
    for group in optimizer.bit16_groups:
        # A parameter has no mapping if all of it belongs to other ranks.
        for mapping in filter(None, (parameter._hp_mapping for parameter in group)):
            yield mapping.hp_fragment
            yield from (mapping.optim_fragment or {}).values()
