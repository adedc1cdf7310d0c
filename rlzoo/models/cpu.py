"""Speeds up CPU training with bfloat16 and oneDNN, if the hidden size is large enough."""

import os
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from transformers import PretrainedConfig
from transformers.pytorch_utils import Conv1D

# From this hidden size on, matrix products take most of the time of a pass on a CPU. Narrower
# models are limited by the overhead of kernel calls, and gain nothing from bfloat16 or rlzoo's CPU
# kernels.
MIN_WIDTH = 384
# In a layer with at least this many weights, oneDNN's speed outweighs its higher call overhead.
LARGE_LAYER = 2**16
# The size of oneDNN's kernel cache, which has an entry for each shape of a matrix product.
MAX_CACHED_KERNELS = 64


def is_wide(model: nn.Module | PretrainedConfig) -> bool:
    """Returns whether a model's hidden size is so large that matmuls dominate its CPU time."""
    config = getattr(model, "config", model)
    if not isinstance(config, PretrainedConfig):
        return False
    width: int = getattr(config.get_text_config(), "hidden_size", None) or 0
    return width >= MIN_WIDTH


def has_bfloat16_products() -> bool:
    """Returns whether the CPU multiplies bfloat16 natively, without converting it to float32."""
    has_instructions = torch.cpu.get_capabilities().get("avx512_bf16", False)
    return bool(has_instructions) and onednn_supports(torch.bfloat16)


def has_avx2() -> bool:
    return bool(torch.cpu.get_capabilities().get("avx2", False))


@cache
def has_slow_mkl() -> bool:
    """Returns whether the CPU is from AMD and PyTorch uses MKL for float32 matrix products.

    MKL is not tuned for such CPUs.
    """
    is_amd = "AMD" in torch.cpu.get_capabilities().get("cpu_name", "")
    return is_amd and torch.backends.mkl.is_available() and onednn_supports(torch.float32)


def onednn_supports(dtype: torch.dtype) -> bool:
    if not torch.backends.mkldnn.is_available():
        return False
    if dtype == torch.bfloat16:
        return bool(torch.ops.mkldnn._is_mkldnn_bf16_supported())
    return dtype == torch.float32


def onednn_product(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Computes x @ weight.T + bias without a gradient. The weight may be packed for oneDNN."""
    output: Tensor = torch.ops.mkldnn._linear_pointwise(x, weight, bias, "none", [], "")
    return output


def prefers_onednn(x: Tensor, weight: Tensor) -> bool:
    """Returns whether oneDNN multiplies these tensors faster than PyTorch's default, MKL."""
    is_float32 = x.dtype == weight.dtype == torch.float32 and not torch.is_autocast_enabled("cpu")
    return x.is_cpu and is_float32 and x.numel() > 0 and has_slow_mkl()


class OneDnnLinear(torch.autograd.Function):
    """A linear layer that uses oneDNN in its forward and backward passes.

    The input is [rows, in_features], and the weight is [out_features, in_features].
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        ctx.save_for_backward(x if ctx.needs_input_grad[1] else None, weight)
        return onednn_product(x, weight, bias)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        x, weight = ctx.saved_tensors
        needs_x, needs_weight, needs_bias = ctx.needs_input_grad
        return (
            onednn_product(gradient, weight.T) if needs_x else None,
            onednn_product(gradient.T, x.T) if needs_weight else None,
            gradient.sum(0) if needs_bias else None,
        )


def onednn_linear(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Computes `torch.nn.functional.linear` with oneDNN."""
    rows = x.reshape(-1, x.shape[-1])
    output: Tensor = OneDnnLinear.apply(rows, weight, bias)  # type: ignore[no-untyped-call]
    return output.view(*x.shape[:-1], -1)


def onednn_forward(layer: nn.Linear | Conv1D, x: Tensor) -> Tensor:
    """Computes a linear layer's `forward`, using oneDNN if that is faster than the default.

    It also supports GPT-2's Conv1D, whose weight is transposed.
    """
    if layer.weight.numel() < LARGE_LAYER or not prefers_onednn(x, layer.weight):
        output: Tensor = type(layer).forward(layer, x)  # type: ignore[arg-type]
        return output
    weight = layer.weight.T if isinstance(layer, Conv1D) else layer.weight
    return onednn_linear(x, weight, layer.bias)


def use_onednn(model: nn.Module, enabled: bool) -> None:
    """Sets whether a model's linear layers call `onednn_forward`.

    A layer whose `forward` other code has replaced is left alone.
    """
    for layer in model.modules():
        forward = vars(layer).get("forward")
        if enabled and forward is None and type(layer) in (nn.Linear, Conv1D):
            layer.forward = partial(onednn_forward, layer)  # type: ignore[arg-type]
        elif not enabled and getattr(forward, "func", None) is onednn_forward:
            # Deleting the instance attribute restores the class's method.
            del layer.forward


def limit_kernel_caches() -> None:
    """Limits how many kernels PyTorch and oneDNN cache, since each holds scratch memory.

    Every microbatch has new shapes, so with the default of 1,024 kernels a run grows by gigabytes.
    Both libraries read the limit at their first matrix product. A limit that the user has set is
    kept.

    For a run on the CPU, `rlzoo run` and `rlzoo.train` call this function before they build the
    model. With a user's own Trainer on the CPU it is called when fitting starts, if `is_wide` holds
    for the model. That is too late if the process has already multiplied in bfloat16, as it has for
    a model with bfloat16 weights. The user must then export the two variables.
    """
    for name in ("LRU_CACHE_CAPACITY", "ONEDNN_PRIMITIVE_CACHE_CAPACITY"):
        os.environ.setdefault(name, str(MAX_CACHED_KERNELS))
