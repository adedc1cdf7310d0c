"""With SIMULATED_GPU_QUICK=1, programs that are sized for a real GPU take less time."""

import os
from collections import defaultdict
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

from tests.simulated_gpu.patches import constant

MAX_ROWS = 8
BATCHED_TOKENS = 256


def is_quick() -> bool:
    return os.environ.get("SIMULATED_GPU_QUICK") == "1"


def limit_batches(arguments: Any) -> None:
    """With the sizes for an H100, vLLM's profiling pass and its CUDA graphs take minutes here."""
    if not is_quick():
        return
    arguments.max_num_seqs = min(arguments.max_num_seqs or MAX_ROWS, MAX_ROWS)
    if arguments.enable_chunked_prefill is not False:
        arguments.max_num_batched_tokens = arguments.max_num_batched_tokens or BATCHED_TOKENS


def score_in_pytorch(logprob: ModuleType) -> None:
    """The interpreter would run two kernels for each token that a weight sync checks."""
    if is_quick():
        logprob.compute_token_logprobs = token_logprobs
        logprob._ranks_kernel = defaultdict(constant(write_ranks))  # for any grid


def truncate_in_pytorch(sampler: ModuleType) -> None:
    """The interpreter would take seconds for top-p of one token."""
    if is_quick():
        sampler.apply_top_k_top_p_triton = sampler.apply_top_k_top_p_pytorch


def sample_in_pytorch(gumbel: ModuleType) -> None:
    """The interpreter would run a kernel for each 1,024 logits. Drafts keep that kernel."""
    if not is_quick():
        return
    interpreted = gumbel.gumbel_sample

    def sample(logits, requests, temperatures, seeds, positions, **options):
        if options.get("is_drafting") or options["apply_temperature"]:
            return interpreted(logits, requests, temperatures, seeds, positions, **options)
        requests = requests.long()
        keys = zip(seeds[requests].tolist(), positions.tolist(), strict=True)
        noise = torch.stack([gumbel_noise(hash(key), logits.shape[1]) for key in keys])
        is_random = temperatures[requests, None] > 0
        return (logits + is_random * noise.to(logits.device)).argmax(1)

    gumbel.gumbel_sample = sample


def normalize_in_pytorch(input_norm: ModuleType) -> None:
    """The interpreter would take minutes for the pixels of vLLM's profiling pass."""
    if is_quick():
        input_norm.FusedMMInputNorm.forward_cuda = input_norm.FusedMMInputNorm.forward_native


def recur_in_torch(gated_delta_net: ModuleType) -> None:
    """The interpreter would take seconds for each prompt of a gated delta network."""
    if is_quick():
        gated_delta_net.fla_chunk_gated_delta_rule = prefill_delta_rule


def gate_in_pytorch(qwen3_next: ModuleType) -> None:
    """The interpreter would run the kernel of gated attention for each head of each token."""
    if is_quick():
        is_fused = property(constant(False), constant())
        qwen3_next.Qwen3NextAttention.use_fused_qk_norm_rope_gate = is_fused


def prefill_delta_rule(q, k, v, g, beta, initial_state, cu_seqlens, **options):
    """Takes packed rows, [1, tokens, heads, ...], and vLLM's states, [rows, heads, value, key]."""
    from transformers.models.qwen3_5.modeling_qwen3_5 import torch_recurrent_gated_delta_rule

    q, k = (x.repeat_interleave(v.shape[2] // x.shape[2], dim=2) for x in (q, k))
    lengths = cu_seqlens.diff().tolist()
    rows = zip(*(x.cpu().split(lengths, dim=1) for x in (q, k, v, g, beta)), strict=True)
    results = [
        torch_recurrent_gated_delta_rule(
            *row,
            initial_state=state.mT[None],
            output_final_state=True,
            use_qk_l2norm_in_kernel=options["use_qk_l2norm_in_kernel"],
        )
        for row, state in zip(rows, initial_state.cpu(), strict=True)
    ]
    outputs, states = zip(*results, strict=True)
    return torch.cat(outputs, dim=1).to(v.device), torch.cat(states).mT.to(v.device)


def gumbel_noise(seed: int, size: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return -torch.empty(size, device="cpu").exponential_(generator=generator).log()


def token_logprobs(logits: Tensor, token_ids: Tensor) -> Tensor:
    return logits.float().log_softmax(1).gather(1, token_ids.long())


def write_ranks(ranks: Tensor, logits: Tensor, _stride: int, token_ids: Tensor, *_, **__) -> None:
    ranks.copy_((logits >= logits.gather(1, token_ids.long()[:, None])).sum(1))
