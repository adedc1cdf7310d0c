"""Llama's MLP, down(silu(gate(x)) * up(x)), with an activation that stores less and is compiled.

Llama's code stores silu(gate(x)) for the backward pass. Computing it again saves about a fifth of a
dense layer's activations, and gives the same results.
"""

from functools import partial
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from transformers.activations import SiLUActivation
from transformers.models.llama.modeling_llama import LlamaMLP

from rlzoo.models.compiled import kernel
from rlzoo.models.fused import code_of, has_code, is_partial_of

LLAMA_MLP = code_of(LlamaMLP.forward)
TYPICAL_TOKENS = 4096


def recompute_activations(model: nn.Module, enabled: bool) -> None:
    """Sets whether a model's MLPs use `GatedActivation`.

    MLPs whose code or activation differs from Llama's are left alone.
    """
    for module in model.modules():
        if enabled and is_llama_mlp(module):
            module.forward = partial(gated_mlp, module)
        elif not enabled and is_partial_of(module.forward, gated_mlp):
            # Deleting the instance attribute restores the class's method.
            del module.forward


def is_llama_mlp(module: nn.Module) -> bool:
    return has_code(module.forward, LLAMA_MLP) and type(module.act_fn) in (nn.SiLU, SiLUActivation)


def gated_mlp(mlp: Any, x: Tensor) -> Tensor:
    """Replaces the `forward` of Llama's MLP."""
    # A decoding step is so small that calling a compiled function takes longer than it saves.
    if x.shape[-2:-1] == (1,) and not torch.is_grad_enabled():
        return cast(Tensor, type(mlp).forward(mlp, x))
    activation = GatedActivation.apply(mlp.gate_proj(x), mlp.up_proj(x))  # type: ignore[no-untyped-call]
    return cast(Tensor, mlp.down_proj(activation))


class GatedActivation(torch.autograd.Function):
    """Computes silu(gate) * up for [..., I] tensors, and stores only these two."""

    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor) -> Tensor:
        ctx.save_for_backward(gate, up)
        return gated_silu(by_token(gate), by_token(up)).view_as(gate)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        gate, up = ctx.saved_tensors
        grad_gate, grad_up = gated_silu_gradients(by_token(gradient), by_token(gate), by_token(up))
        return grad_gate.view_as(gate), grad_up.view_as(up)


def by_token(values: Tensor) -> Tensor:
    """Reshapes [..., I] to [tokens, I]."""
    return values.reshape(-1, values.shape[-1])


@kernel(TYPICAL_TOKENS)
def gated_silu(gate: Tensor, up: Tensor) -> Tensor:
    return F.silu(gate) * up


@kernel(TYPICAL_TOKENS)
def gated_silu_gradients(gradient: Tensor, gate: Tensor, up: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the gradients of `gate` and `up`, given that of `gated_silu`'s result."""
    grad_gate = torch.ops.aten.silu_backward((gradient * up).to(gate.dtype), gate)
    return grad_gate, F.silu(gate).to(gradient.dtype).mul_(gradient)
