"""A small random model of any causal family, in sizes that vLLM's kernels take."""

from pathlib import Path
from typing import Any

import torch
from transformers import CONFIG_MAPPING, AutoModelForCausalLM, PreTrainedModel

from rlzoo.models.gather import stored_weights
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo_bench.families import _tiny_models as tiny

Settings = dict[str, Any]

WIDTH = 128  # four heads of 32, the smallest that vLLM's attention takes
VOCABULARY = 384  # the tiny policy's tokenizer has fewer tokens
SIZES = tiny.SIZES | {key: WIDTH for key, size in tiny.SIZES.items() if size in (32, 48)}
SIZES |= dict.fromkeys(("max_position_embeddings", "n_positions", "n_ctx", "max_seq_len"), 256)
SIZES |= dict.fromkeys(("vocab_size", "vocab_size_per_layer_input"), VOCABULARY)
SIZES |= dict.fromkeys(("intermediate_size_mlp", "shared_expert_intermediate_size"), WIDTH)
SIZES |= dict.fromkeys(("shared_intermediate_size", "moe_shared_expert_intermediate_size"), WIDTH)
SIZES |= dict.fromkeys(("head_dim", "global_head_dim", "linear_head_dim"), 32)
SIZES |= {"moe_intermediate_size": 64, "n_group": 1, "topk_group": 1, "sliding_window": 16}
SIZES |= {"initializer_range": 0.05, "init_std": 0.05}

SIZES |= dict.fromkeys(("linear_key_head_dim", "linear_value_head_dim"), 128)
SIZES |= {"linear_num_key_heads": 1, "linear_num_value_heads": 2, "first_k_dense_replace": 1}
# Latent attention has the head sizes of DeepSeek's models, which vLLM's kernels expect.
SIZES |= {"kv_lora_rank": 512, "q_lora_rank": 64, "qk_rope_head_dim": 64, "qk_nope_head_dim": 128}
SIZES |= {"v_head_dim": 128, "index_head_dim": 128, "index_topk": 256}

MIXED = {"layer_types": ["sliding_attention", "full_attention"]}
LINEAR = {"layer_types": ["linear_attention", "full_attention"]}
CONVOLUTION = {"layer_types": ["conv", "full_attention"]}
MAMBA = {"mamba_n_heads": 8, "mamba_d_head": 32, "mamba_d_state": 16, "mamba_chunk_size": 32}
LATENT = {"num_key_value_heads": 4, "head_dim": 64}
YARN = {"rope_type": "yarn", "rope_theta": 10000.0, "factor": 4.0, "mscale": 1.0}
YARN |= {"mscale_all_dim": 1.0, "original_max_position_embeddings": 64}
TOWER = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1}
TOWER |= {"num_attention_heads": 1, "image_size": 28, "patch_size": 14}
# Keys of a config.json on the hub that vLLM needs, and transformers does not write by default
BIASED_ROUTER = {"topk_method": "noaux_tc", "scoring_func": "sigmoid"}
SHARED_EXPERT: Settings = {"num_experts": 4, "num_shared_experts": 1, "n_shared_experts": 1}
SHARED_EXPERT |= {"score_function": "sigmoid", "moe_router_enable_expert_bias": True}
SHARED_EXPERT |= {"use_bias": False, "use_qkv_bias": False, "use_rmsnorm": True}
# transformers runs these families with another family's class, and writes the name of that class
# into config.json. The hub's files have these names instead, by which vLLM finds its own classes.
HUB_ARCHITECTURES = {
    "exaone": "ExaoneForCausalLM",
    "param2moe": "Param2MoEForCausalLM",
    "sarvam_mla": "SarvamMLAForCausalLM",
    "sarvam_moe": "SarvamMoEForCausalLM",
}
CHANGES: dict[str, Settings] = {
    "afmoe": MIXED | {"score_func": "sigmoid", "route_norm": True, "n_group": 1, "topk_group": 1},
    "axk1": LATENT | BIASED_ROUTER | {"rope_parameters": YARN},
    "cohere2": MIXED,
    "dbrx": {
        "attn_config": {"rope_theta": 10000.0, "clip_qkv": 8.0, "kv_n_heads": 2},
        "ffn_config": {"hidden_size": WIDTH, "ffn_hidden_size": 64, "moe_top_k": 2},
    },
    "deepseek_v2": LATENT | {"rope_parameters": YARN},
    "deepseek_v3": LATENT | BIASED_ROUTER | {"rope_parameters": YARN},
    "deepseek_v32": LATENT | BIASED_ROUTER,
    "deepseek_v4": {"head_dim": 512, "num_key_value_heads": 1, "o_groups": 2, "o_lora_rank": 64},
    "dots3_note_text": {"num_key_value_heads": 4},
    "ernie4_5_moe": {"moe_k": 2},
    "falcon": {"ffn_hidden_size": 4 * WIDTH},
    "falcon_h1": MAMBA | {"mamba_d_ssm": 256, "mamba_n_groups": 1},
    "gemma3": {"vision_config": TOWER, "mm_tokens_per_image": 4},
    "gemma3_text": MIXED,
    "gemma3n_text": MIXED | {"num_kv_shared_layers": 0, "activation_sparsity_pattern": None},
    "gemma4": {"vision_config": TOWER | {"num_key_value_heads": 1, "default_output_length": 70}},
    "gemma4_text": {"layer_types": 2 * MIXED["layer_types"], "num_hidden_layers": 4}
    | {"num_kv_shared_layers": 2, "enable_moe_block": True, "top_k_experts": 2},
    "gemma4_unified": {"vision_config": {"mm_embed_dim": 32, "output_proj_dims": 32}},
    "gemma4_unified_text": MIXED | {"num_experts": None},
    "glm4_moe": {"head_dim": 32},
    "glm4_moe_lite": LATENT | BIASED_ROUTER | {"first_k_dense_replace": 1},
    "glm_moe_dsa": LATENT | BIASED_ROUTER,
    "gpt_bigcode": {"num_key_value_heads": 1},
    "gptj": {"rotary_dim": 16},
    "granitemoehybrid": MAMBA | {"layer_types": ["mamba", "attention"]},
    "hy_v3": {"first_k_dense_replace": 1, "expert_hidden_dim": 64}
    | {"qk_norm": True, "route_norm": True},
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1},
    "kimi_linear": {"num_experts_per_token": 2, "num_key_value_heads": 4},
    "lfm2": CONVOLUTION,
    "lfm2_moe": CONVOLUTION | {"num_dense_layers": 1},
    "llama4_text": {"num_experts_per_tok": 1},
    "longcat_flash": LATENT
    | {"moe_topk": 2, "mla_scale_q_lora": True, "mla_scale_kv_lora": True}
    | {"zero_expert_type": "identity"},
    "mamba2": {"num_heads": 8, "expand": 2, "n_groups": 1, "chunk_size": 32},
    "mimo_v2_flash": {"hybrid_layer_pattern": [0, 1], "moe_layer_freq": [0, 1], "v_head_dim": 32}
    | {"swa_num_attention_heads": 4, "swa_num_key_value_heads": 4, "sliding_window_size": 16}
    | {"swa_head_dim": 32, "swa_v_head_dim": 32, "add_swa_attention_sink_bias": True}
    | {"rope_theta": 5e6, "swa_rope_theta": 1e4, "partial_rotary_factor": 0.334}
    | {"layernorm_epsilon": 1e-5},
    "minicpm3": LATENT,
    "minimax_m2": {"rotary_dim": 16, "scoring_func": "sigmoid", "use_routing_bias": True},
    "nemotron_h": {"layers_block_type": ["linear_attention", "full_attention", "mlp"]}
    | {"mamba_num_heads": 8, "mamba_head_dim": 32, "n_groups": 1, "sliding_window": None},
    "olmo_hybrid": LINEAR,
    "param2moe": SHARED_EXPERT,
    "phimoe": {"attention_bias": True, "lm_head_bias": True},
    "qwen3_5_moe_text": LINEAR,
    "qwen3_5_text": LINEAR,
    "qwen3_next": LINEAR,
    "qwen4_exp_text": tiny.INDEXED | {"indexer_head_dim": 128, "output_gate_type": "sigmoid"},
    "sarvam_mla": {"num_key_value_heads": 4, "q_lora_rank": None, "num_experts": 4},
    "sarvam_moe": SHARED_EXPERT | {"embedding_dropout": 0.0},
    "zamba2": tiny.SPECIAL["zamba2"] | {"num_key_value_heads": 4},
}


def save_model(family: str, folder: Path) -> str:
    """Writes a model with the tiny policy's tokenizer; returns its path."""
    config = CONFIG_MAPPING[family](**family_settings(family))
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(config)
    perturb(model)
    model.save_pretrained(folder)
    if family in HUB_ARCHITECTURES:
        model.config.architectures = [HUB_ARCHITECTURES[family]]
        model.config.save_pretrained(folder)
    load_tokenizer("tiny").save_pretrained(folder)
    return str(folder)


def family_settings(family: str) -> Settings:
    """The arguments of a family's configuration."""
    default = CONFIG_MAPPING[family]().to_dict()
    settings = {key: size for key, size in SIZES.items() if key in default}
    if isinstance(default.get("text_config"), dict):
        text_family = default["text_config"]["model_type"]
        settings["text_config"] = family_settings(text_family) | {"model_type": text_family}
    return settings | CHANGES.get(family, {})


@torch.no_grad()
def perturb(model: PreTrainedModel) -> None:
    """Makes every weight matter, also the biases and norms that begin as zeros and ones."""
    for weight in stored_weights(model).values():
        if weight.is_floating_point():
            weight += 0.03 * torch.randn_like(weight)
