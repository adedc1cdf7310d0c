"""Gathers, loads and checks parameters that are sharded over ranks or in half precision."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from lightning import Trainer
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor
from transformers import PreTrainedModel
from transformers.integrations import deepspeed as integration
from transformers.pytorch_utils import Conv1D

from rlzoo.utils.private_names import set_private
from rlzoo.utils.ranks import world

# The keys are Lightning's names for precisions.
DTYPES = {"64": torch.float64, "16": torch.float16, "bf16": torch.bfloat16}
HALF = (torch.bfloat16, torch.float16)


def is_partitioned(parameter: Tensor) -> bool:
    """Returns whether ZeRO-3 shards the parameter."""
    return hasattr(parameter, "ds_id")


def has_shards(model: nn.Module) -> bool:
    """Returns whether FSDP or ZeRO-3 shards a model, so that all ranks must run it together."""
    return isinstance(model, FSDPModule) or any(map(is_partitioned, model.parameters()))


def full_shape(tensor: Tensor) -> torch.Size:
    """Returns a tensor's original shape, even under ZeRO-3 sharding or 4-bit packing."""
    unpacked = getattr(tensor, "quant_state", tensor)
    shape: torch.Size = getattr(tensor, "ds_shape", unpacked.shape)
    return shape


def full_tensor(tensor: Tensor) -> Tensor:
    """Gathers a DTensor of FSDP; returns any other tensor as it is."""
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def local_shard(tensor: Tensor) -> Tensor:
    """Returns this rank's shard of a tensor, or the full tensor if it is not sharded."""
    if hasattr(tensor, "ds_tensor") and hasattr(tensor, "ds_numel"):  # ZeRO-3
        # The last rank's shard ends in uninitialized padding, which the slice below cuts off.
        shard: Tensor = tensor.ds_tensor.flatten()
        return shard[: max(0, tensor.ds_numel - world()[0] * shard.numel())]
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


# Functions that gather sharded weights, overwrite them, and run code that needs them


def reshard(model: nn.Module) -> None:
    """Drops the gathered copies of the weights that FSDP may keep after a forward pass."""
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()


def stored_weights(module: nn.Module) -> dict[str, Tensor]:
    """Returns a module's parameters and persistent buffers by name.

    These are the tensors that `save_pretrained` writes; some families compute with such buffers.
    Tied weights appear only under their first name.
    """
    weights: dict[int, tuple[str, Tensor]] = {}
    for name, tensor in module.state_dict(keep_vars=True).items():
        # Layers for float8 add `_extra_state` entries, which are not weights.
        if isinstance(tensor, Tensor) and not name.endswith("_extra_state"):
            weights.setdefault(id(tensor), (name, tensor))
    return dict(weights.values())


def gather_parameters(
    named_parameters: Iterable[tuple[str, Tensor]],
) -> Iterator[tuple[str, Tensor]]:
    """Yields each full parameter with its name, one at a time to bound the memory.

    The caller may keep the tensors: gathering the next one does not overwrite them. A parameter
    that is not sharded is yielded itself, without a copy.
    """
    for name, parameter in named_parameters:
        if is_partitioned(parameter):
            with gathered_in_place([parameter]):
                yield name, parameter.data.clone()
        else:
            yield name, full_tensor(parameter)


def gathered_in_place(
    parameters: Iterable[Tensor], modify: bool = False
) -> AbstractContextManager[None]:
    """Returns a context manager that temporarily gathers parameters sharded by ZeRO-3.

    Args:
        modify: broadcast rank 0's changes to all ranks at the end.
    """
    partitioned = [p for p in parameters if is_partitioned(p)]
    if not partitioned:
        return nullcontext()
    import deepspeed

    for parameter in partitioned:
        finish_prefetches(parameter)
    context: AbstractContextManager[None] = deepspeed.zero.GatheredParameters(
        partitioned, 0 if modify else None
    )
    return context


def track_gathering(offload: Any) -> None:
    """Gives each ZeRO-3 parameter a reference to the DeepSpeed object that gathers it."""
    for parameter in offload.module.parameters():
        vars(parameter)["offload"] = offload


def finish_prefetches(parameter: Tensor) -> None:
    """Waits for all prefetches that are still running in this parameter's ZeRO-3 engine.

    ZeRO-3 prefetches parameters in the order in which it has seen the modules run, which includes
    forward passes outside of its engine. After such a pass, it may be prefetching for a pass that
    never comes. It can then neither gather nor shard those parameters.
    """
    # A parameter has no `offload` attribute until training is set up.
    offload = vars(parameter).get("offload")
    prefetches = offload and offload.module.ds_inflight_param_registry
    while prefetches:
        _, handle = prefetches.popitem()
        handle.wait()


@contextmanager
def trial_passes(model: nn.Module) -> Iterator[None]:
    """Makes the passes of a check leave a sharded model as they found it, even if they fail.

    `torch.autograd.grad` fires no hook of a parameter, but it does fire the backward hooks of
    modules, from which ZeRO-3 may queue gradients. They are off inside the context. DeepSpeed and
    FSDP clean up only after a complete pass of training, so that is done here.
    """
    backward_hooks = {module: module._backward_hooks for module in model.modules()}
    for module in backward_hooks:
        set_private(module, "_backward_hooks", {}, "PyTorch")
    try:
        with releasing_partitions(model):
            yield
    except Exception:
        if isinstance(model, FSDPModule):
            model.reset_iter_state()
        raise
    finally:
        for module, hooks in backward_hooks.items():
            set_private(module, "_backward_hooks", hooks, "PyTorch")


@contextmanager
def releasing_partitions(model: nn.Module) -> Iterator[None]:
    """Releases the weights that ZeRO-3 still holds for unfinished passes, when the context ends."""
    offload = vars(next(model.parameters())).get("offload")
    if offload is None:
        yield
        return
    from deepspeed.runtime.zero.parameter_offload import FWD_MODULE_STACK

    depth = len(FWD_MODULE_STACK)
    try:
        yield
    finally:
        del FWD_MODULE_STACK[depth:]
        offload.release_backward_leftovers()
        offload.partition_all_parameters()


def collect_on_cpu(named: Iterable[tuple[str, Tensor]], keep: bool) -> dict[str, Tensor]:
    """Copies each weight to the CPU as soon as it is gathered from the ranks.

    Args:
        named: an iterator that gathers one weight per step. Gathering is a collective call, so a
            rank that keeps nothing must iterate too.
        keep: False returns an empty dictionary.
    """
    state = {}
    for name, tensor in named:
        if keep:
            state[name] = tensor.detach().to("cpu", copy=True).contiguous()
    return state


def full_state(module: nn.Module, keep: bool) -> dict[str, Tensor]:
    """Returns a module's unsharded state_dict on the CPU; tied weights keep all names.

    Args:
        keep: False returns an empty dictionary. All ranks must call this function, but only one
            needs the result.
    """
    state: dict[str, Tensor] = {}
    # Maps the `id` of each tensor to its first name, to detect tied weights.
    first_names: dict[int, str] = {}
    for name, tensor in module.state_dict(keep_vars=True).items():
        if not isinstance(tensor, Tensor):  # `get_extra_state` may return any object.
            if keep:
                state[name] = tensor
            continue
        first_name = first_names.setdefault(id(tensor), name)
        if first_name != name:
            if keep:
                state[name] = state[first_name]
            continue
        for _, full in gather_parameters([(name, tensor)]):
            if keep:
                state[name] = full.detach().cpu()
    return state


def load_full_state(module: nn.Module, state: Mapping[str, Tensor], strict: bool = True) -> None:
    """Loads a state_dict of full tensors, also if FSDP or ZeRO-3 shards the module.

    Raises:
        RuntimeError: shapes differ, or `strict` is true and names differ.
    """
    targets = module.state_dict(keep_vars=True)
    if not any(is_partitioned(x) or isinstance(x, DTensor) for x in targets.values()):
        module.load_state_dict(state, strict=strict)
        return
    if not strict:
        state = {name: tensor for name, tensor in state.items() if name in targets}
    elif missing := dict(module.named_parameters()).keys() - state.keys():
        raise RuntimeError(f"These weights are missing: {sorted(missing)[:5]}")
    for name, tensor in state.items():
        owner, _, attribute = name.rpartition(".")
        if attribute == "_extra_state" and name in targets:
            module.get_submodule(owner).set_extra_state(tensor)
            continue
        shape = full_shape(targets[name]) if name in targets else None
        if shape != tensor.shape:
            raise RuntimeError(
                f"{name} has shape {tuple(tensor.shape)}, but the model expects {shape}"
            )
        overwrite(targets[name], tensor)


@torch.no_grad()
def overwrite(target: Tensor, values: Tensor | None) -> None:
    """Overwrites a weight in place with unsharded values.

    If the weight is sharded, all ranks must call this function, and rank 0's values are used.

    Args:
        values: the new values. For a sharded weight, they may be None on all ranks but 0.
    """
    if isinstance(target, DTensor):
        full = torch.empty(target.shape) if values is None else values
        sharded = distribute_tensor(full.to(target.dtype), target.device_mesh, target.placements)
        target.to_local().copy_(sharded.to_local())
        return
    with gathered_in_place([target], modify=True):
        if values is not None:
            target.data.copy_(values)


@contextmanager
def without_partitioning() -> Iterator[None]:
    """Makes transformers load unsharded models inside the context, even under ZeRO-3."""
    reference = integration._hf_deepspeed_config_weak_ref
    config = None if reference is None else reference()
    integration.unset_hf_deepspeed_config()
    try:
        yield
    finally:
        if config is not None:
            integration.set_hf_deepspeed_config(config)


def run_as_forward[T](module: nn.Module, function: Callable[..., T], *arguments: Any) -> T:
    """Calls `function` inside the module's forward hooks, so that FSDP gathers the weights.

    If FSDP does not shard the module, the function is simply called.

    FSDP gathers a module's parameters only around its forward. To score responses, rlzoo calls
    backbone and head separately instead of the full policy, so that the [tokens, V] logits need not
    exist at once.
    """
    if not isinstance(module, FSDPModule) or vars(module).get("is_in_forward"):
        return function(*arguments)
    # Nested calls skip the hooks, because the end of an inner forward would shard the parameters
    # again.
    vars(module)["is_in_forward"] = True
    try:
        return as_forward(module, function, *arguments)
    finally:
        vars(module)["is_in_forward"] = False


def as_forward[T](module: nn.Module, function: Callable[..., T], *arguments: Any) -> T:
    """Calls the function as if it were the module's forward, with all hooks of the module."""
    with replaced_forward(module, function):
        result: T = module(*arguments)
    return result


@contextmanager
def replaced_forward(module: nn.Module, function: Callable[..., Any]) -> Iterator[None]:
    """Replaces the module's `forward` with `function` inside the context."""
    original = vars(module).get("forward")
    module.forward = function
    try:
        yield
    finally:
        if original is None:
            # Deleting the instance attribute restores the class's method.
            del module.forward
        else:
            module.forward = original


# Functions that check weights for NaN and for updates lost to rounding, and convert their dtype


@torch.no_grad()
def broken_weights(named: Iterable[tuple[str, Tensor]]) -> list[str]:
    """Returns the names of the tensors that contain NaN or infinite values.

    Of a sharded tensor, only this rank's shard is checked. The function reads every weight once and
    synchronizes with the GPU once.
    """
    names = []
    extremes = []
    for name, tensor in named:
        shard = local_shard(tensor)
        if shard.numel() and shard.is_floating_point():
            names.append(name)
            # Minimum and maximum are enough to check, because `aminmax` propagates NaN.
            extremes.append(torch.stack(shard.detach().aminmax()).float())
    if not names:
        return []
    finite = torch.stack([pair.to(extremes[0].device) for pair in extremes]).isfinite().all(-1)
    return [name for name, is_finite in zip(names, finite.tolist(), strict=True) if not is_finite]


def not_finite(named: Iterable[tuple[str, Tensor]]) -> str | None:
    """Returns the name of the first tensor with NaN or infinite values, or None."""
    return next(iter(broken_weights(named)), None)


def lost_update_fraction(parameters: Iterable[Tensor], lr: float) -> float:
    """Returns the fraction of weights in which an update of size `lr` is rounded away.

    Adam's steps have about that size. A step is lost if the weight's next representable number is
    more than `2 * lr` away. Of a sharded parameter, only this rank's shard is counted.
    """
    lost = 0
    count = 0
    for parameter in parameters:
        shard = local_shard(parameter.detach())
        lost += int((shard + lr == shard).sum())
        count += shard.numel()
    return lost / max(count, 1)


def float_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Returns copies of a module's floating-point buffers by name, for `restore_buffers`.

    `precision=*-true` converts buffers too, such as the frequencies of rotary embeddings. At
    position 3,000 an angle would then be off by radians, and the policy would differ from that of
    every inference engine.
    """
    named = module.named_buffers()
    return {name: buffer.clone() for name, buffer in named if buffer.is_floating_point()}


def restore_buffers(module: nn.Module, buffers: dict[str, Tensor]) -> None:
    """Restores buffers whose dtype a strategy has changed."""
    for name, buffer in module.named_buffers():
        if name in buffers and buffer.dtype != buffers[name].dtype:
            owner, _, attribute = name.rpartition(".")
            module.get_submodule(owner)._buffers[attribute] = buffers[name].to(buffer.device)


def move_buffers(model: nn.Module, device: torch.device) -> None:
    """Copies a model's buffers to a device, also to the CPU, so that none holds a mapped file."""
    for module in model.modules():
        for name, buffer in list(module.named_buffers(recurse=False, remove_duplicate=False)):
            setattr(module, name, buffer.to(device, copy=True))


def is_fsdp(trainer: Trainer | None) -> bool:
    return trainer is not None and isinstance(trainer.strategy, ModelParallelStrategy)


def match_policy_precision(model: PreTrainedModel, trainer: Trainer | None) -> None:
    """Converts a frozen model, in place, to the precision in which the policy computes.

    Lightning and DeepSpeed only convert the trained module. A reference in float32 would have other
    log-probs than the policy for equal weights, and take twice the memory. With `*-true`, and with
    `*-mixed` under DeepSpeed or FSDP, all weights of the policy are half precision. Autocast casts
    only the weights of linear layers, at each call; casting them once here gives equal results.
    """
    name, _, kind = str(trainer.precision if trainer else "").partition("-")
    dtype = DTYPES.get(name)
    if not trainer or not dtype:
        return
    # ZeRO-3 and FSDP convert only their shards, so that no rank needs a whole copy of its own.
    if is_fsdp(trainer) or any(map(is_partitioned, model.parameters())):
        return
    # Buffers are not converted; `float_buffers` explains why.
    parameters = list(model.parameters())
    if kind != "true" and isinstance(trainer.precision_plugin, MixedPrecision):
        # The embeddings keep their dtype, and so does an output head that is tied to them.
        embeddings = {id(p) for p in model.get_input_embeddings().parameters()}
        layers = [m for m in model.modules() if type(m) in (nn.Linear, Conv1D)]
        parameters = [p for m in layers for p in m.parameters() if id(p) not in embeddings]
    for parameter in parameters:
        if parameter.is_floating_point():
            parameter.data = parameter.data.to(dtype)
