"""Simulates a GPU's memory use for shape-only tensors, although the code runs on a CPU.

A GPU differs in the operations that autocast computes in float32, and in its fused kernels for RMS
norms and attention. `python -m tests.simulated_gpu.activations` checks this module.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode
from transformers.integrations.sdpa_attention import repeat_kv

from rlzoo.memory.formulas import ComputeDtype
from rlzoo.models.checks import replaced_attribute
from rlzoo.models.vocabulary import product_dtype

IS_CUDA = Tensor.is_cuda.__get__  # type: ignore[attr-defined]
# Autocast computes these functions in float32 on a GPU, but not on a CPU.
FLOAT32 = {
    *("exp", "expm1", "log", "log1p", "log2", "log10", "softplus", "logsumexp"),
    *("pow", "__pow__", "__rpow__", "square", "rsqrt", "reciprocal", "__rtruediv__", "__rdiv__"),
    *("softmax", "log_softmax", "sum", "prod", "cumsum", "cumprod"),
    *("layer_norm", "group_norm", "rms_norm", "norm", "linalg_vector_norm", "normalize"),
}


@contextmanager
def as_on_gpu(compute_dtype: ComputeDtype) -> Iterator[None]:
    """Simulates a GPU inside the context.

    The simulated GPU supports flash attention unless `compute_dtype` is "float32".
    """
    capability = (7, 5) if compute_dtype == "float32" else (8, 0)
    with ExitStack() as stack:
        stack.callback(torch.set_autocast_enabled, "cuda", torch.is_autocast_enabled("cuda"))
        # Some model families check whether CUDA's autocast is enabled.
        torch.set_autocast_enabled("cuda", compute_dtype == "autocast")
        stack.enter_context(
            replaced_attribute(torch.cuda, "get_device_capability", lambda *_: capability)
        )
        stack.enter_context(GpuKernels())
        yield


class GpuKernels(TorchFunctionMode):
    """A context that makes PyTorch's functions allocate the same tensors as on a GPU."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        # `is_cuda` is made to return True, because rlzoo uses it to choose the attention kernel.
        if func == IS_CUDA:
            return True
        name = getattr(func, "__name__", "")
        if name in FLOAT32 and torch.is_autocast_enabled("cpu") and kwargs.get("dtype") is None:
            args = [to_float32(x) for x in args]
            kwargs = {key: to_float32(x) for key, x in kwargs.items()}
        if name == "rms_norm":
            return fused_rms_norm(*args, **kwargs)
        if func is F.scaled_dot_product_attention:
            return fused_attention(*args, **kwargs)
        return func(*args, **kwargs)


def to_float32(value: Any) -> Any:
    is_half = isinstance(value, Tensor) and value.dtype == torch.bfloat16
    return value.float() if is_half else value


class FusedKernel(torch.autograd.Function):
    """Imitates the memory use of a fused kernel.

    It saves its inputs, one float32 for each row of its output, and optionally the output itself.
    """

    @staticmethod
    def forward(ctx: Any, width: int, stores_output: bool, *inputs: Tensor) -> Tensor:
        rows = inputs[0].shape[:-1]
        output = inputs[0].new_empty(*rows, width)
        statistics = inputs[0].new_empty(rows, dtype=torch.float32)
        ctx.save_for_backward(output if stores_output else None, statistics, *inputs)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        inputs = zip(ctx.saved_tensors[2:], ctx.needs_input_grad[2:], strict=True)
        return None, None, *(torch.empty_like(x) if needed else None for x, needed in inputs)


def fused_kernel(width: int, stores_output: bool, *inputs: Tensor | None) -> Tensor:
    given = [x for x in inputs if x is not None]
    output: Tensor = FusedKernel.apply(width, stores_output, *given)  # type: ignore[no-untyped-call]
    return output


def fused_rms_norm(
    x: Tensor, shape: Sequence[int], weight: Tensor | None = None, eps: float | None = None
) -> Tensor:
    """Imitates a GPU's `F.rms_norm`, which is fused if input and weight have equal dtypes."""
    if weight is not None and weight.dtype != x.dtype:
        return F.rms_norm(x, list(shape), weight, eps)
    return fused_kernel(x.shape[-1], False, x.contiguous(), weight)


def fused_attention(
    query: Tensor, key: Tensor, value: Tensor, attn_mask: Tensor | None = None, *_: Any, **__: Any
) -> Tensor:
    """Imitates the memory use of `scaled_dot_product_attention` on a GPU.

    No fused kernel supports grouped-query attention in float32.
    """
    dtype = product_dtype(query)
    query, key, value = (x.to(dtype) for x in (query, key, value))
    if attn_mask is not None:
        attn_mask = attn_mask.to(dtype)
    groups = query.shape[1] // key.shape[1]
    if dtype == torch.float32 and groups > 1:
        weights = (query @ repeat_kv(key, groups).mT).softmax(-1)
        return weights @ repeat_kv(value, groups)
    # The output is stored as [batch, token, head, dim], so that merging the heads needs no copy.
    by_token = fused_kernel(value.shape[-1], True, query.transpose(1, 2), key, value, attn_mask)
    return by_token.transpose(1, 2)
