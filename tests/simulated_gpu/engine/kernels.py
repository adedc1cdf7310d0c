"""vLLM's small compiled kernels, in PyTorch. `vllm/_custom_ops.py` has their signatures."""

import math
from functools import partial
from types import ModuleType

import torch
from torch.nn.functional import gelu, silu

from tests.simulated_gpu.device.graphs import kernel
from tests.simulated_gpu.engine.attention import write_cache, write_latent_cache
from tests.simulated_gpu.patches import constant

# Layers look these up, but compute in PyTorch.
UNUSED = ("mul_and_silu", "relu_squared", "gelu_new", "gelu_fast", "gelu_quick")


def register_kernels() -> None:
    vars(torch.ops._C).update(
        dict.fromkeys(UNUSED),
        get_cuda_view_from_cpu_tensor=torch.ops.simulated_gpu.on_gpu,
        weak_ref_tensor=torch.Tensor.detach,
        rotary_embedding=rotate,
        vocab_parallel_embedding=embed_shard,
        silu_and_mul=partial(gated, silu),
        gelu_and_mul=partial(gated, gelu),
        gelu_tanh_and_mul=partial(gated, partial(gelu, approximate="tanh")),
        swigluoai_and_mul=clamped_swiglu,
        cutlass_scaled_mm_supports_fp8=constant(False),
        cutlass_scaled_mm_supports_block_fp8=constant(False),
        cutlass_group_gemm_supported=constant(False),
    )
    vars(torch.ops._C_cache_ops).update(
        reshape_and_cache_flash=write_cache,
        concat_and_cache_mla=write_latent_cache,
    )
    vars(torch.ops._moe_C).update(
        topk_softmax=route_by_softmax,
        topk_sigmoid=route_by_sigmoid,
        moe_align_block_size=group_by_expert,
        moe_sum=sum_experts,
    )


def rotate_in_pytorch(rotary: ModuleType) -> None:
    rotary.ApplyRotaryEmb.forward_cuda = rotary.ApplyRotaryEmb.forward_native


def filter_in_pytorch(top_k: ModuleType) -> None:
    """In vLLM 0.36, the programs of top-k wait for each other. Interpreted ones run in turn."""
    top_k.is_supported = constant(False)


def rotate(positions, query, key, head_size, table, in_halves, offset=0, inverse=False) -> None:
    assert not offset and not inverse, "this kernel rotates the first dimensions, and forward"
    cos, sin = table[positions, None].chunk(2, -1)
    for heads in (query,) if key is None else (query, key):
        x = heads.view(len(positions), -1, head_size)[..., : table.shape[1]]
        first, second = x.chunk(2, -1) if in_halves else (x[..., ::2], x[..., 1::2])
        rotated_first = first * cos - second * sin
        second.copy_(second * cos + first * sin)
        first.copy_(rotated_first)


def embed_shard(out, ids, weight, start, end, *_) -> None:
    is_own = (ids >= start) & (ids < end)
    out.copy_(weight[(ids - start) * is_own] * is_own[:, None])


def gated(activation, out, x) -> None:
    gate, up = x.chunk(2, -1)
    out.copy_(activation(gate) * up)


def clamped_swiglu(out, x, alpha=1.702, limit=7.0) -> None:
    gate = x[..., ::2].clamp(max=limit)
    up = x[..., 1::2].clamp(-limit, limit)
    out.copy_(gate * (alpha * gate).sigmoid() * (1 + up))


# --- experts --------------------------------------------------------------------------------------


def route_by_softmax(weights, ids, _sources, logits, renormalize, bias, *_) -> None:
    route(logits.float().softmax(1), weights, ids, renormalize, bias)


def route_by_sigmoid(weights, ids, _sources, logits, renormalize, bias, factor=1.0, *_) -> None:
    route(logits.float().sigmoid(), weights, ids, renormalize, bias)
    weights *= factor


def route(scores, weights, ids, renormalize, bias) -> None:
    """Writes the [tokens, k] weights and ids of the experts with the highest scores."""
    chosen = (scores if bias is None else scores + bias).topk(ids.shape[1]).indices
    ids.copy_(chosen)
    weights.copy_(scores.gather(1, chosen))
    if renormalize:
        weights /= weights.sum(1, keepdim=True)


@kernel
def group_by_expert(ids, num_experts, block_size, tokens, experts, total, *_) -> None:
    """Writes padded blocks of tokens, the expert of each block, and their total size."""
    tokens.fill_(ids.numel())
    experts.fill_(-1)
    start = 0
    for expert in range(num_experts):
        (own,) = torch.where(ids.flatten() == expert)
        end = start + math.ceil(len(own) / block_size)
        tokens[start * block_size :][: len(own)] = own
        experts[start:end] = expert
        start = end
    total.fill_(start * block_size)


def sum_experts(x, out, *_) -> None:
    out.copy_(x.sum(1))
