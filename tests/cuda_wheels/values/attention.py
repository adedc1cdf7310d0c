"""PyTorch's attention kernels for GPUs. The arguments have the names of their schemas."""

from typing import Any

from torch import Tensor

from tests.simulated_gpu.device.varlen_attention import (
    fused_backward,
    fused_forward,
    varlen_attention,
    varlen_attention_backward,
)


def dense(query: Tensor, key: Tensor, value: Tensor, **options: Any) -> Tensor:
    """Attention for tensors of [batch, heads, tokens, head size]."""
    output, _ = fused_forward(query.float(), key.float(), value.float(), **cpu_options(**options))
    return output


def dense_backward(query: Tensor, key: Tensor, value: Tensor, **arguments: Any) -> tuple:
    # The memory-efficient kernel has the second name.
    grad = arguments.get("grad_out", arguments.get("grad_out_"))
    inputs = (query.float(), key.float(), value.float())
    options = cpu_options(**arguments)
    results = fused_forward(*inputs, **options)
    return fused_backward(grad.float(), *inputs, *results, **options)


def cpu_options(
    dropout_p: float, is_causal: bool, scale: float | None, attn_bias: Tensor | None = None, **_
) -> dict[str, Any]:
    mask = None if attn_bias is None else attn_bias.float()
    return {"dropout_p": dropout_p, "is_causal": is_causal, "scale": scale, "attn_mask": mask}


def packed(query, key, value, cum_seq_q, cum_seq_k, max_q, max_k, scale, **options) -> Tensor:
    """Attention for tensors of [tokens of all sequences, heads, head size]."""
    sequences = (cum_seq_q, cum_seq_k, max_q, max_k)
    output, *_ = varlen_attention(query, key, value, *sequences, False, scale, window(**options))
    return output


def packed_backward(
    grad_out, query, key, value, out, logsumexp, cum_seq_q, cum_seq_k, max_q, max_k, **options
) -> tuple:
    tensors = (grad_out, query, key, value, out, logsumexp)
    sequences = (cum_seq_q, cum_seq_k, max_q, max_k)
    return varlen_attention_backward(
        *tensors, *sequences, False, options["rng_state"], options["scale"], window(**options)
    )


def window(
    is_causal: bool, window_size_left: int | None, window_size_right: int | None, **_
) -> tuple[int, int]:
    """Returns how many tokens a token attends to on its left and right; -1 stands for all."""
    left = -1 if window_size_left is None else window_size_left
    right = -1 if window_size_right is None else window_size_right
    return left, 0 if is_causal else right


FUNCTIONS = {
    "aten::_scaled_dot_product_flash_attention": dense,
    "aten::_scaled_dot_product_flash_attention_backward": dense_backward,
    "aten::_scaled_dot_product_efficient_attention": dense,
    "aten::_scaled_dot_product_efficient_attention_backward": dense_backward,
    "aten::_flash_attention_forward": packed,
    "aten::_flash_attention_backward": packed_backward,
}
