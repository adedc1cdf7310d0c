"""Adapts the hooks with which ZeRO-3 gathers weights, so that they suit any model.

ZeRO-3 gathers a module's own weights for its forward and backward pass. It expects that all ranks
call the same modules in the same order, and that every pass goes through DeepSpeed's engine. Here
that becomes one rule: a module that has weights gathers every weight that it reads, in any pass,
and other modules take no part.
"""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from transformers import PreTrainedModel

from rlzoo.models.gather import full_shape, is_partitioned, track_gathering
from rlzoo.utils.private_names import require_private

# DeepSpeed's default gathers the mixture blocks of three families as a whole, since their experts
# were once modules of their own. It then waits for the gradient of a block's input, and loses the
# block's gradients if nothing trains below it.
NO_LEAF_MODULES: dict[str, list[str]] = {"classes": []}


def adapt_hooks(engine: Any) -> None:
    """Adapts the hooks of a DeepSpeed engine of stage 3, with or without an optimizer."""
    # An engine without an optimizer keeps the owner of the hooks in the optimizer's place.
    offload = getattr(engine.optimizer, "parameter_offload", engine.optimizer)
    track_gathering(offload)
    unhook_weightless_modules(offload)
    for module in engine.module.modules():
        if isinstance(module, PreTrainedModel):
            ExternalWeights(module)
        if any(len(full_shape(weight)) == 3 for weight in module.parameters(recurse=False)):
            SavedViews(module)


def unhook_weightless_modules(offload: Any) -> None:
    """Removes ZeRO-3's hooks from the modules that have no weights to gather.

    A mixture may call its activation function once for each chosen expert. The number of calls
    differs between ranks, which ZeRO-3 takes for an error.
    """
    weightless = [x for x in offload.module.modules() if next(x.parameters(), None) is None]
    tables = {id(hooks) for x in weightless for hooks in (x._forward_pre_hooks, x._forward_hooks)}
    for handle in (*offload.forward_hooks, *offload.backward_hooks):
        if id(handle.hooks_dict_ref()) in tables:
            handle.remove()


def remove_backward_functions(model: nn.Module) -> None:
    """Removes ZeRO-3's autograd functions, which are bound to the engine that made them."""
    for module in model.modules():
        for name in ("pre_bwd_fn", "post_bwd_fn"):
            vars(module).pop(name, None)


class ExternalWeights:
    """Lets a model's modules read the weights of other modules in each of its forward passes.

    A recurrent layer reads `self.conv1d.weight`, for example, and never calls the convolution.
    DeepSpeed notices such a read, and from then on gathers the weight with the reading module. But
    it only watches inside its engine's forward, and checks and scoring call the model directly.
    """

    def __init__(self, model: PreTrainedModel) -> None:
        require_private(model._parameters, "_in_forward", "DeepSpeed")
        self.is_outermost = False
        model.register_forward_pre_hook(self.begin)
        model.register_forward_hook(self.end, always_call=True)

    def begin(self, model: nn.Module, *_: object) -> None:
        # The engine or an enclosing model may be watching already.
        self.is_outermost = not vars(model._parameters)["_in_forward"]
        if self.is_outermost:
            watch_reads(model, True)

    def end(self, model: nn.Module, *_: object) -> None:
        if self.is_outermost:
            watch_reads(model, False)


def watch_reads(model: nn.Module, is_on: bool) -> None:
    for module in model.modules():
        # A module that was added after the start has a plain dictionary, and no sharded weights.
        if type(module._parameters) is not dict:
            vars(module._parameters)["_in_forward"] = is_on


class WeightView(NamedTuple):
    """Describes a view of a weight, without holding the weight's gathered values."""

    weight: Tensor
    shape: torch.Size
    stride: tuple[int, ...]
    offset: int  # elements from the weight's first one


class SavedViews:
    """Lets ZeRO-3 free a module's stacked weights, such as experts, after its forward pass.

    Such a module computes with slices or transposes of its weights, which autograd saves. Without
    gradient checkpointing, these views would keep the experts of all layers in memory until the
    backward pass. So autograd saves a description, and the backward pass takes the view anew.
    """

    def __init__(self, module: nn.Module) -> None:
        self.contexts = ExitStack()
        module.register_forward_pre_hook(self.begin)
        module.register_forward_hook(self.end, always_call=True)

    def begin(self, *_: object) -> None:
        # Gradient checkpointing has hooks of its own, which these would turn off.
        if torch._C._autograd._top_saved_tensors_default_hooks(False) is None:
            self.contexts.enter_context(saved_tensors_hooks(describe_view, restore_view))

    def end(self, *_: object) -> None:
        self.contexts.close()


def describe_view(tensor: Tensor) -> Tensor | WeightView:
    weight = tensor if tensor._base is None else tensor._base
    if not is_partitioned(weight):
        return tensor.detach()
    offset = int(tensor.storage_offset() - weight.storage_offset())
    return WeightView(weight, tensor.shape, tensor.stride(), offset)


def restore_view(saved: Tensor | WeightView) -> Tensor:
    if isinstance(saved, Tensor):
        return saved
    values = saved.weight.data
    return values.as_strided(saved.shape, saved.stride, values.storage_offset() + saved.offset)


@contextmanager
def allowing_no_leaf_modules(zero: dict[str, Any]) -> Iterator[None]:
    """Hides DeepSpeed's warning that no module is a leaf, unless the settings ask for one."""

    def is_shown(record: logging.LogRecord) -> bool:
        is_expected = zero.get("leaf_module") == NO_LEAF_MODULES
        return not (is_expected and "leaf module configuration" in record.getMessage())

    log = logging.getLogger("DeepSpeed")
    log.addFilter(is_shown)
    try:
        yield
    finally:
        log.removeFilter(is_shown)
