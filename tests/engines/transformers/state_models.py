"""Tiny models of the families whose states engine=transformers caches."""

import torch
from transformers import PreTrainedModel

from rlzoo_bench.families._tiny_models import tiny_model

MIXED = {"layer_types": ["linear_attention", "full_attention"]}
DELTA = MIXED | {"linear_num_key_heads": 2, "linear_num_value_heads": 4}
DELTA |= {"linear_key_head_dim": 8, "linear_value_head_dim": 16}
FAMILIES = {  # with the changes that make them small, or give them a layer of attention
    **dict.fromkeys(("qwen3_5_text", "qwen3_5_moe_text", "qwen3_next"), DELTA),
    **dict.fromkeys(("lfm2", "lfm2_moe", "olmo_hybrid", "zaya", "zamba2"), {}),
    **dict.fromkeys(("bamba", "falcon_h1", "granitemoehybrid"), {}),
    **dict.fromkeys(("bailing_hybrid", "lara_mini", "lfm3"), {}),
    **dict.fromkeys(("mamba", "falcon_mamba"), {}),
    "mamba2": {"state_size": 8},
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1},
    "kimi_linear": MIXED,
    "nemotron_h": {"mamba_num_heads": 8, "mamba_head_dim": 8, "ssm_state_size": 8, "chunk_size": 8},
}


def make_policy(family: str, **changes) -> PreTrainedModel:
    """With biases, through which padding could reach a state."""
    policy = tiny_model(family, **FAMILIES[family], **changes).requires_grad_(False)
    generator = torch.Generator().manual_seed(0)
    for name, parameter in policy.named_parameters():
        if name.endswith(".bias"):
            parameter += 0.1 * torch.randn(parameter.shape, generator=generator)
    return policy
