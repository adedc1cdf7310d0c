"""Lightning strategies that replicate the policy (DDP) or shard it (FSDP, DeepSpeed's ZeRO).

This file has DDP and FSDP, and `deepspeed.py` has ZeRO.
"""

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from lightning import LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from lightning.pytorch.utilities.model_helpers import is_overridden
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.optim import Optimizer
from transformers import PreTrainedModel

from rlzoo.learning.clipping import split_by_sharding
from rlzoo.memory.host_shards import HostShards
from rlzoo.models.frozen import frozen_models
from rlzoo.models.gather import DTYPES, local_shard, move_buffers
from rlzoo.models.malloc import return_freed_memory
from rlzoo.models.shared_loading import SharedLoader, loading_with
from rlzoo.models.wrappers import inner_model, is_peft, without_compile
from rlzoo.strategies.single_files import load_file_weights, read_single_file
from rlzoo.utils.introspection import check_arguments, checked
from rlzoo.utils.private_names import set_private
from rlzoo.utils.ranks import world
from rlzoo.utils.values import AtLeast1, Positive

# Under this key, a checkpoint lists the indices of the optimizers that have no state yet.
UNUSED_OPTIMIZERS = "unused_optimizers"


def auto(
    devices: AtLeast1 = 1, nodes: AtLeast1 = 1, timeout: Positive = 1800.0
) -> DDPStrategy | str:
    """Returns DDP for several processes, and Lightning's "auto" for a single one.

    Args:
        devices: the number of processes on each machine.
        nodes: the number of machines.
        timeout: seconds that a process waits for the others in a collective call.
    """
    check_arguments(auto, auto, {"devices": devices, "nodes": nodes, "timeout": timeout})
    return "auto" if devices * nodes == 1 else ddp(timeout)


def ddp(timeout: Positive = 1800.0) -> DDPStrategy:
    """Returns DDP: every process holds the full policy, and gradients are averaged.

    Args:
        timeout: seconds that a process waits for the others in a collective call.
    """
    timeout = check_arguments(ddp, ddp, {"timeout": timeout})["timeout"]
    return DDPStrategy(timeout=timedelta(seconds=timeout), gradient_as_bucket_view=True)


@checked
class FSDP(ModelParallelStrategy):
    """PyTorch's FSDP2: weights, gradients and optimizer states are sharded (arXiv:2304.11277).

    Each transformer block is gathered only for its own forward and backward pass. A model is
    loaded into CPU memory once per node, and only a rank's shards are copied to its GPU.

    Args:
        timeout: seconds that a process waits for the others in a collective call.
    """

    def __init__(self, timeout: Positive = 1800.0) -> None:
        self.timeout = timedelta(seconds=timeout)
        super().__init__(tensor_parallel_size=1, timeout=self.timeout)
        # The loader exists from `setup_environment` until the models are sharded.
        self.loader: SharedLoader | None = None
        # `offload_trainer` keeps the optimizer's states here while the engine generates.
        self.host_shards = HostShards()

    def setup_environment(self) -> None:
        set_private(self, "_data_parallel_size", self.num_nodes * self.num_processes, "Lightning")
        super().setup_environment()
        # The mesh has made a process group of its own, with PyTorch's default timeout.
        self.device_mesh.get_group("data_parallel").set_timeout(self.timeout)
        self.loader = SharedLoader()

    @contextmanager
    def model_sharded_context(self) -> Iterator[None]:
        """Makes the ranks of a machine share the weights of the models that they load."""
        with loading_with(self.loader):
            yield

    def setup(self, trainer: Trainer) -> None:
        if self.loader is not None:
            self.loader.finish()
            self.loader = None
        module = trainer.lightning_module
        policy = MixedPrecisionPolicy()
        if trainer.precision == "bf16-mixed":
            policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
        mesh = self.device_mesh["data_parallel"]
        trained_dtype = torch.bfloat16 if trainer.precision == "bf16-true" else None
        for model in module.children():
            shard(inner_model(model), mesh, policy, self.root_device, trained_dtype)
            call_with_hooks(without_compile(model))
        # A frozen model needs no weights that are more exact than its passes.
        frozen_dtype = DTYPES.get(trainer.precision.partition("-")[0])
        for model in frozen_models(module):
            shard(model, mesh, policy, self.root_device, frozen_dtype)
        with implied_configure_model(module):
            super().setup(trainer)
        # FSDP does not shard parameters that sit directly on the LightningModule or in a container,
        # so they are kept equal on all ranks as under DDP.
        for parameter in unsharded_parameters(module):
            torch.distributed.broadcast(parameter.detach(), 0)
            if parameter.requires_grad:
                parameter.register_hook(mean_over_ranks)
        for optimizer in self.optimizers:
            allow_unsharded_parameters(optimizer)

    def teardown(self) -> None:
        if self.loader is not None:
            self.loader.close()
            self.loader = None
        super().teardown()

    def free_host_memory(self) -> None:
        """Frees the offload buffers, to make room for the copies that a save puts in host memory.

        The next offload allocates new buffers. States that are offloaded right now stay valid.
        """
        self.host_shards.host_buffers.clear()
        return_freed_memory()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Returns a CPU copy of this rank's weights. Lightning calls it first in every save."""
        self.free_host_memory()
        return super().lightning_module_state_dict()

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """Returns the optimizer state to save, without initializing an unused optimizer.

        PyTorch initializes an empty state by taking a step with zero gradients. If that state
        stayed, Adam's first real update would have about three quarters of its size.
        """
        is_unused = not optimizer.state
        state = super().optimizer_state(optimizer)
        if is_unused:
            optimizer.state.clear()
        return state

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None
    ) -> None:
        unused = [i for i, optimizer in enumerate(self.optimizers) if not optimizer.state]
        super().save_checkpoint(checkpoint | {UNUSED_OPTIMIZERS: unused}, filepath, storage_options)

    def load_checkpoint(
        self, checkpoint_path: str | Path, weights_only: bool | None = None
    ) -> dict[str, Any]:
        checkpoint = read_single_file(self, checkpoint_path, weights_only)
        checkpoint = checkpoint or super().load_checkpoint(checkpoint_path, weights_only)
        for i, optimizer in enumerate(self.optimizers):
            if i in checkpoint.get(UNUSED_OPTIMIZERS, ()):
                optimizer.state.clear()
        return checkpoint

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        load_file_weights(self.lightning_module, checkpoint, strict)


@contextmanager
def implied_configure_model(module: LightningModule) -> Iterator[None]:
    """Gives a module the hook `configure_model`, in which Lightning expects it to shard itself."""
    if is_overridden("configure_model", module):
        yield
        return
    vars(module)["configure_model"] = lambda: None
    try:
        yield
    finally:
        del vars(module)["configure_model"]


def call_with_hooks(model: Any) -> None:
    """Makes a peft model call the model inside it. Its `forward` would skip FSDP's hooks."""
    if is_peft(model, "PeftModel"):
        vars(model.base_model)["forward"] = inner_model(model).__call__


def unsharded_parameters(module: nn.Module) -> Iterator[nn.Parameter]:
    if isinstance(module, FSDPModule):
        return
    yield from module.parameters(recurse=False)
    for child in module.children():
        yield from unsharded_parameters(child)


def allow_unsharded_parameters(optimizer: Optimizer) -> None:
    """Turns off the multi-tensor kernels for groups that have sharded and unsharded parameters."""
    for group in optimizer.param_groups:
        if len(split_by_sharding(group["params"])) > 1:
            group.update({name: False for name in ("foreach", "fused") if name in group})


def mean_over_ranks(gradient: Tensor) -> Tensor:
    num_ranks = world()[1]
    share = gradient / num_ranks
    if num_ranks > 1:
        torch.distributed.all_reduce(share)
    return share


def shard(
    model: nn.Module,
    mesh: DeviceMesh,
    policy: MixedPrecisionPolicy,
    device: torch.device,
    dtype: torch.dtype | None = None,
) -> None:
    """Shards each transformer block of a model, then the rest of it, in place.

    `fully_shard` would first move the full weights to the device, so it is given parameters on the
    meta device, and the shards are filled afterwards.

    Args:
        dtype: the dtype of the shards of floating-point weights; None keeps theirs.
    """
    if isinstance(model, FSDPModule) or not any(True for _ in model.parameters()):
        # There is nothing to shard, or an earlier run of the same Trainer has already sharded the
        # model.
        return
    containers = (nn.ModuleList, nn.ModuleDict, nn.ParameterList, nn.ParameterDict)
    if isinstance(model, containers) and type(model).forward is nn.Module.forward:
        # FSDP gathers a module's weights when it is called, and a container is never called.
        for child in model.children():
            shard(child, mesh, policy, device, dtype)
        return
    lists = (x._no_split_modules for x in model.modules() if isinstance(x, PreTrainedModel))
    # `_no_split_modules` lists the class names of a transformers model's blocks.
    names = {name for names in lists for name in names or ()}
    blocks = [module for module in model.modules() if type(module).__name__ in names]
    weights = take_weights(model, dtype)
    move_buffers(model, device)
    # A block within another block must be sharded first.
    for module in [*reversed(blocks), model]:
        fully_shard(module, mesh=mesh, mp_policy=policy, reshard_after_forward=True)
    load_shards(model, weights, mesh, device)


def take_weights(model: nn.Module, dtype: torch.dtype | None) -> dict[str, nn.Parameter]:
    """Replaces a model's parameters by ones on the meta device, and returns the originals.

    They are returned by name. Tied parameters stay tied.
    """
    weights = dict(model.named_parameters())
    empty = {weight: meta_parameter(weight, dtype) for weight in weights.values()}
    for module in model.modules():
        for name, weight in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            setattr(module, name, empty[weight])
    return weights


def meta_parameter(weight: nn.Parameter, dtype: torch.dtype | None) -> nn.Parameter:
    dtype = dtype if weight.is_floating_point() else None
    empty = weight.new_empty(weight.shape, dtype=dtype, device="meta")
    return nn.Parameter(empty, weight.requires_grad)


@torch.no_grad()
def load_shards(
    model: nn.Module, weights: dict[str, nn.Parameter], mesh: DeviceMesh, device: torch.device
) -> None:
    """Allocates this rank's shards of a model, and fills them from the full `weights`."""

    def allocate(tensor: Tensor) -> Tensor:
        return torch.empty_like(tensor, device=device) if tensor.is_meta else tensor

    # `to_empty` is avoided here, since it would also erase the buffers.
    model._apply(allocate)
    for name, parameter in model.named_parameters():
        weight = weights.pop(name)
        rows = local_shard(parameter)
        start = mesh.get_local_rank() * math.ceil(len(weight) / mesh.size())
        rows.copy_(weight[start : start + len(rows)])
