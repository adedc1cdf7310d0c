"""What `torch.nn.attention.varlen` computes on a GPU, sequence by sequence, and what it refuses."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

MAX_HEAD_SIZE = 256
LONG_SEQUENCE = 1024  # tokens from which the matrix of attention weights takes seconds
fused_forward = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
fused_backward = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward


def varlen_attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    offsets: Tensor,
    offsets_k: Tensor,
    _max_q: int,
    _max_k: int,
    _is_causal: bool = False,
    scale: float | None = None,
    window: Sequence[int] | None = None,
    *_: Any,
) -> tuple[Tensor, Tensor, Tensor]:
    """`torch_attn::_varlen_attn`.

    Args:
        q, k, v: [tokens of all sequences, heads, head size].
        offsets, offsets_k: [sequences + 1] where the queries and keys of each begin; the last is
            their number. The last query attends to the last key.
        window: tokens that a token attends to on its left and right; -1 for all.
    """
    outputs = []
    for s, t in checked_sequences(q, k, v, offsets, offsets_k):
        if is_long_and_causal(q[s], k[t], window):
            (output,), _ = fused_forward(*as_batches(q[s], k[t], v[t]), 0.0, True, scale=scale)
        else:
            _, _, values, weights = attention_weights(q[s], k[t], v[t], scale, window)
            output = weights @ values
        outputs.append(output.transpose(0, 1))
    logsumexp, rng_state = torch.zeros(q.shape[1], len(q)), torch.zeros(2, dtype=torch.uint64)
    return torch.cat(outputs).to(q.dtype), logsumexp, rng_state


def varlen_attention_backward(
    grad: Tensor,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    _out: Tensor,
    _logsumexp: Tensor,
    offsets: Tensor,
    offsets_k: Tensor,
    _max_q: int,
    _max_k: int,
    _is_causal: bool,
    _rng_state: Tensor,
    scale: float | None = None,
    window: Sequence[int] | None = None,
) -> tuple[Tensor, ...]:
    """`torch_attn::_varlen_attn_backward`: gradients with respect to q, k and v. Written out, since
    autograd is off below the dispatcher."""
    heads, scale = k.shape[1], q.shape[-1] ** -0.5 if scale is None else scale
    parts = []
    for s, t in checked_sequences(q, k, v, offsets, offsets_k):
        if is_long_and_causal(q[s], k[t], window):
            parts.append(fused_gradients(grad[s], q[s], k[t], v[t], scale))
            continue
        queries, keys, values, weights = attention_weights(q[s], k[t], v[t], scale, window)
        grad_out = grad[s].transpose(0, 1).float()
        grad_weights = grad_out @ values.transpose(1, 2)
        grad_scores = grad_weights - (grad_weights * weights).sum(-1, keepdim=True)
        grad_scores *= weights * scale
        grad_k = (grad_scores.transpose(1, 2) @ queries).unflatten(0, (heads, -1)).sum(1)
        grad_v = (weights.transpose(1, 2) @ grad_out).unflatten(0, (heads, -1)).sum(1)
        parts.append([x.transpose(0, 1) for x in (grad_scores @ keys, grad_k, grad_v)])
    return tuple(torch.cat(grads).to(q.dtype) for grads in zip(*parts, strict=True))


def is_long_and_causal(q: Tensor, k: Tensor, window: Sequence[int] | None) -> bool:
    return len(q) == len(k) >= LONG_SEQUENCE and tuple(window or ()) == (-1, 0)


def as_batches(*sequences: Tensor) -> list[Tensor]:
    """Each [tokens, heads, head size] as [1, heads, tokens, head size] in float32."""
    return [x.transpose(0, 1).float()[None] for x in sequences]


def fused_gradients(grad: Tensor, q: Tensor, k: Tensor, v: Tensor, scale: float) -> list[Tensor]:
    grad, *inputs = as_batches(grad, q, k, v)
    results = fused_forward(*inputs, 0.0, True, scale=scale)
    gradients = fused_backward(grad, *inputs, *results, 0.0, True, scale=scale)
    return [x[0].transpose(0, 1) for x in gradients]


def checked_sequences(q: Tensor, k: Tensor, v: Tensor, *offsets: Tensor) -> list[tuple[slice, ...]]:
    """Where the queries and the keys of each sequence lie.

    Raises:
        RuntimeError: PyTorch's kernel (flash_attn/flash_api.cpp, mha_varlen_fwd) refuses these.
    """
    if not q.dtype == k.dtype == v.dtype or q.dtype not in (torch.float16, torch.bfloat16):
        raise RuntimeError("FlashAttention only support fp16 and bf16 data type")
    if not q.shape[-1] == k.shape[-1] == v.shape[-1]:
        raise RuntimeError("v must have shape (total_k, num_heads_k, head_size_og)")
    if q.shape[-1] > MAX_HEAD_SIZE or q.shape[-1] % 8:
        raise RuntimeError(
            f"FlashAttention needs a head dimension of at most {MAX_HEAD_SIZE} that is a multiple"
            f" of 8, got {q.shape[-1]}"
        )
    if any(x.dtype != torch.int32 for x in offsets) or any(x.stride(-1) != 1 for x in (q, k, v)):
        raise RuntimeError("cu_seqlens must be int32, and the last dimension contiguous")
    starts = (x.tolist() for x in offsets)
    return [*zip(*(map(slice, x, x[1:], strict=False) for x in starts), strict=True)]


def attention_weights(
    q: Tensor, k: Tensor, v: Tensor, scale: float | None, window: Sequence[int] | None
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """[heads, tokens, head size] float32 q, k and v of one sequence, with the heads of k and v
    repeated for those of q, and the [heads, queries, keys] attention weights."""
    left, correct = (-1, -1) if window is None else window
    scale = q.shape[-1] ** -0.5 if scale is None else scale
    repeats = q.shape[1] // k.shape[1]
    q, k, v = (x.transpose(0, 1).float() for x in (q, k, v))
    k, v = (x.repeat_interleave(repeats, 0) for x in (k, v))
    i, j = torch.arange(q.shape[1])[:, None], torch.arange(k.shape[1])
    i = i + k.shape[1] - q.shape[1]
    hidden = ((j > i + correct) & (correct >= 0)) | ((j < i - left) & (left >= 0))
    scores = (q @ k.transpose(1, 2) * scale).masked_fill(hidden, float("-inf"))
    return q, k, v, scores.softmax(-1)
