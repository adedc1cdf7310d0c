"""What is fast on a CPU: which models its own kernels pay for, bfloat16 and oneDNN."""

import os
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from transformers import PretrainedConfig
from transformers.pytorch_utils import Conv1D

from rlzoo.models.malloc import keep_freed_memory as keep_freed_memory

# Hidden size from which on matrix products take most of a pass. Narrower models spend their time on
# calling kernels, and gain nothing from bfloat16 or from the kernels for CPUs.
MIN_WIDTH = 384
LARGE_LAYER = 2**16  # weights from which on oneDNN makes up for its slower call
MAX_CACHED_KERNELS = 64  # of oneDNN, one for each shape of a product


def is_wide(model: nn.Module | PretrainedConfig) -> bool:
    """Whether matrix products take most of a model's time on a CPU."""
    config = getattr(model, "config", model)
    if not isinstance(config, PretrainedConfig):
        return False
    width: int = getattr(config.get_text_config(), "hidden_size", None) or 0
    return width >= MIN_WIDTH


def has_bfloat16_products() -> bool:
    """Whether the processor multiplies bfloat16 itself; others convert it to float32 first."""
    has_instructions = torch.cpu.get_capabilities().get("avx512_bf16", False)
    return bool(has_instructions) and onednn_supports(torch.bfloat16)


def has_avx2() -> bool:
    return bool(torch.cpu.get_capabilities().get("avx2", False))


@cache
def has_slow_mkl() -> bool:
    """Whether PyTorch's float32 products use MKL on a processor that it is not tuned for."""
    is_amd = "AMD" in torch.cpu.get_capabilities().get("cpu_name", "")
    return is_amd and torch.backends.mkl.is_available() and onednn_supports(torch.float32)


def onednn_supports(dtype: torch.dtype) -> bool:
    if not torch.backends.mkldnn.is_available():
        return False
    if dtype == torch.bfloat16:
        return bool(torch.ops.mkldnn._is_mkldnn_bf16_supported())
    return dtype == torch.float32


def onednn_product(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """x @ weight.T + bias without a gradient. The weight may be packed."""
    output: Tensor = torch.ops.mkldnn._linear_pointwise(x, weight, bias, "none", [], "")
    return output


def prefers_onednn(x: Tensor, weight: Tensor) -> bool:
    """Whether PyTorch would multiply these with MKL, and oneDNN is faster."""
    is_float32 = x.dtype == weight.dtype == torch.float32 and not torch.is_autocast_enabled("cpu")
    return x.is_cpu and is_float32 and x.numel() > 0 and has_slow_mkl()


class OneDnnLinear(torch.autograd.Function):
    """A linear layer of [M, K] inputs and an [N, K] weight, with all products by oneDNN."""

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
    """`torch.nn.functional.linear` with oneDNN."""
    rows = x.reshape(-1, x.shape[-1])
    output: Tensor = OneDnnLinear.apply(rows, weight, bias)  # type: ignore[no-untyped-call]
    return output.view(*x.shape[:-1], -1)


def onednn_forward(layer: nn.Linear | Conv1D, x: Tensor) -> Tensor:
    """`forward` of a linear layer, or of GPT-2's, whose weight is transposed."""
    if layer.weight.numel() < LARGE_LAYER or not prefers_onednn(x, layer.weight):
        output: Tensor = type(layer).forward(layer, x)  # type: ignore[arg-type]
        return output
    weight = layer.weight.T if isinstance(layer, Conv1D) else layer.weight
    return onednn_linear(x, weight, layer.bias)


def use_onednn(model: nn.Module, enabled: bool) -> None:
    """Sets whether a model's linear layers call `onednn_forward`. A `forward` that something else
    has replaced stays."""
    for layer in model.modules():
        forward = vars(layer).get("forward")
        if enabled and forward is None and type(layer) in (nn.Linear, Conv1D):
            layer.forward = partial(onednn_forward, layer)  # type: ignore[arg-type]
        elif not enabled and getattr(forward, "func", None) is onednn_forward:
            del layer.forward  # uncovers the method of the class


def limit_kernel_caches() -> None:
    """Bounds the kernels that PyTorch and oneDNN keep, each with its scratch memory. Every
    microbatch has new shapes, so with their default of 1,024 a run grows by gigabytes. Both read
    the limit at their first product, and a limit that the user has set stays.

    `rlzoo run` and `rlzoo.train` call this first. In a program's Trainer it is called when fitting
    starts, for a wide model. That is too late if the process has already multiplied in bfloat16,
    as for a model with such weights; the user then has to export the two variables.
    """
    for name in ("LRU_CACHE_CAPACITY", "ONEDNN_PRIMITIVE_CACHE_CAPACITY"):
        os.environ.setdefault(name, str(MAX_CACHED_KERNELS))
