"""vLLM's FlashAttention and its paged KV cache, in PyTorch."""

from collections.abc import Sequence
from itertools import pairwise
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from tests.simulated_gpu.device.graphs import kernel
from tests.simulated_gpu.patches import constant

FP8 = torch.float8_e4m3fn


def replace_flash_attention(interface: ModuleType) -> None:
    interface.FA2_AVAILABLE = True
    interface.FA3_AVAILABLE = True
    interface.flash_attn_varlen_func = flash_attention
    interface.get_scheduler_metadata = constant()


def allow_float32(backend: ModuleType) -> None:
    """On a GPU, vLLM takes Triton's attention for float32. Interpreted, that needs minutes."""
    backend.FlashAttentionBackend.supported_dtypes.append(torch.float32)


def on_host(value: Any) -> Any:
    """With tensors of the CPU that share the memory of its tensors."""
    return tree_map_only(is_on_gpu, lambda x: torch.ops.simulated_gpu.on_host(x), value)


def is_on_gpu(value: Any) -> bool:
    return isinstance(value, Tensor) and value.is_cuda


@kernel
def flash_attention(
    q: Tensor, k: Tensor, v: Tensor, cu_seqlens_q: Tensor, out: Tensor | None = None, **options: Any
) -> Tensor:
    assert not options.get("return_softmax_lse"), "the simulated attention has no log-sum-exp"
    if out is None:
        out = q.new_empty(*q.shape[:2], v.shape[-1])
    attend(*on_host((q, k, v, cu_seqlens_q, out)), **on_host(options))
    return out


def attend(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    offsets: Tensor,
    out: Tensor,
    *,
    cu_seqlens_k: Tensor | None = None,
    seqused_k: Tensor | None = None,
    block_table: Tensor | None = None,
    softmax_scale: float | None = None,
    q_v: Tensor | None = None,
    **options: Any,
) -> None:
    """Writes the attention of each sequence to `out`.

    Args:
        q: [tokens of all sequences, heads, head size].
        k, v: the same, or with a block table [blocks, block size, heads, head size].
        q_v: the part of latent attention's queries that meets the values.
    """
    repeats = q.shape[1] // k.shape[-2]
    for row, (start, end) in enumerate(pairwise(offsets.tolist())):
        if block_table is None:
            places = slice(*cu_seqlens_k[row : row + 2])
        else:
            positions = torch.arange(int(seqused_k[row]))
            places = (block_table[row, positions // k.shape[1]], positions % k.shape[1])
        queries = dequantized(q[start:end], options.get("q_descale"))
        keys = dequantized(k[places], options.get("k_descale")).repeat_interleave(repeats, 1)
        values = dequantized(v[places], options.get("v_descale")).repeat_interleave(repeats, 1)
        scores = torch.einsum("qhd,khd->hqk", queries, keys)
        if q_v is not None:
            scores += torch.einsum("qhd,khd->hqk", q_v[start:end].float(), values)
        scores *= softmax_scale or q.shape[-1] ** -0.5
        out[start:end] = torch.einsum("hqk,khd->qhd", attention_weights(scores, **options), values)


def dequantized(x: Tensor, scales: Tensor | None) -> Tensor:
    """In float32. All sequences and heads have the same scale."""
    if x.dtype != FP8 or scales is None:
        return x.float()
    return x.float() * scales.flatten()[0]


def quantized(x: Tensor, scale: Tensor) -> Tensor:
    """The bytes of an fp8 cache."""
    limit = torch.finfo(FP8).max
    return (x.float() / scale).clamp(-limit, limit).to(FP8).view(torch.uint8)


def attention_weights(
    scores: Tensor,
    *,
    causal: bool = False,
    window_size: Sequence[int] | None = None,
    softcap: float = 0,
    alibi_slopes: Tensor | None = None,
    s_aux: Tensor | None = None,
    **_: Any,
) -> Tensor:
    """[heads, queries, keys], as the scores. `s_aux` has the logit of each head's sink."""
    _, num_queries, num_keys = scores.shape
    distance = torch.arange(-num_queries, 0)[:, None] - torch.arange(-num_keys, 0)
    if softcap:
        scores = softcap * (scores / softcap).tanh()
    if alibi_slopes is not None:
        scores -= alibi_slopes[:, None, None] * distance.abs()
    if causal:
        scores.masked_fill_(distance < 0, -torch.inf)
    if window_size and window_size[0] >= 0:
        scores.masked_fill_(distance > window_size[0], -torch.inf)
    total = scores.logsumexp(-1, keepdim=True)
    if s_aux is not None:
        total = total.logaddexp(s_aux.float()[:, None, None])
    return (scores - total).exp()


@kernel
def write_cache(key, value, key_cache, value_cache, slots, dtype="auto", *scales) -> None:
    """Puts each token into its slot. That of padding is negative."""
    if dtype.startswith("fp8"):
        key, value = map(quantized, (key, value), scales, strict=True)
    slots = on_host(slots)
    (rows,) = torch.where(slots >= 0)
    for new, cache in on_host([(key, key_cache), (value, value_cache)]):
        cache[slots[rows] // cache.shape[1], slots[rows] % cache.shape[1]] = new[rows]


def write_latent_cache(latent, rotated, cache, slots, *_) -> None:
    write_cache(latent, rotated, *cache.split([latent.shape[1], rotated.shape[1]], -1), slots)
