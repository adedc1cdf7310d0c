"""Small copies of published models, as `rlzoo bench published` builds them.

The settings are those in which a release differs from the defaults of transformers. The benchmark
shrinks the sizes, except that of an attention head, and keeps one layer of each kind.
"""

import json
import shutil

from rlzoo_bench.families._published.release import Release
from rlzoo_bench.families._published.small_model import build_small_model
from tests.cuda_wheels.folders import MODELS

SIZES = {
    "vocab_size": 1024,
    "hidden_size": 128,
    "intermediate_size": 1024,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "num_hidden_layers": 2,
    "eos_token_id": 1,
}
CONFIGS = {
    "Qwen3-30B-A3B": {
        **SIZES,
        "architectures": ["Qwen3MoeForCausalLM"],
        "model_type": "qwen3_moe",
        "head_dim": 128,
        "num_experts": 128,
        "num_experts_per_tok": 8,
        "moe_intermediate_size": 768,
        "norm_topk_prob": True,
        "max_position_embeddings": 40960,
        "rope_theta": 1e6,
        "dtype": "bfloat16",
    },
    "gpt-oss-20b": {
        **SIZES,
        "architectures": ["GptOssForCausalLM"],
        "model_type": "gpt_oss",
        "head_dim": 64,
        "layer_types": ["sliding_attention", "full_attention"],
        "sliding_window": 128,
        "num_local_experts": 32,
        "num_experts_per_tok": 4,
        "swiglu_limit": 7.0,
        "pad_token_id": 0,
        "quantization_config": {
            "quant_method": "mxfp4",
            "modules_to_not_convert": [
                *("model.layers.*.self_attn", "model.layers.*.mlp.router"),
                *("model.embed_tokens", "lm_head"),
            ],
        },
    },
    "Qwen3.5-4B": {
        "architectures": ["Qwen3_5ForConditionalGeneration"],
        "model_type": "qwen3_5",
        "tie_word_embeddings": True,
        "image_token_id": 2,
        "video_token_id": 3,
        "vision_start_token_id": 4,
        "vision_end_token_id": 5,
        "text_config": {
            **SIZES,
            "model_type": "qwen3_5_text",
            "tie_word_embeddings": True,
            "layer_types": ["linear_attention", "full_attention"],
            "full_attention_interval": 2,
            "attn_output_gate": True,
            "head_dim": 256,
            "linear_num_key_heads": 16,
            "linear_num_value_heads": 32,
            "mamba_ssm_dtype": "float32",
            "mtp_num_hidden_layers": 1,
            "max_position_embeddings": 262144,
            "rope_parameters": {
                "rope_type": "default",
                "rope_theta": 1e7,
                "partial_rotary_factor": 0.25,
                "mrope_interleaved": True,
                "mrope_section": [11, 11, 10],
            },
            "dtype": "bfloat16",
        },
        "vision_config": {
            "depth": 24,
            "hidden_size": 1024,
            "intermediate_size": 4096,
            "num_heads": 16,
            "num_position_embeddings": 2304,
            "out_hidden_size": 2560,
        },
    },
    "gemma-4-26B-A4B-it": {
        "architectures": ["Gemma4ForConditionalGeneration"],
        "model_type": "gemma4",
        "tie_word_embeddings": True,
        "image_token_id": 3,
        "video_token_id": 4,
        "audio_token_id": 5,
        "dtype": "bfloat16",
        "audio_config": None,
        "text_config": {
            **SIZES,
            "model_type": "gemma4_text",
            "layer_types": ["sliding_attention", "full_attention"],
            "sliding_window": 1024,
            "head_dim": 256,
            "global_head_dim": 512,
            "num_global_key_value_heads": 2,
            "attention_k_eq_v": True,
            "use_bidirectional_attention": "vision",
            "hidden_size_per_layer_input": 0,
            "vocab_size_per_layer_input": 262144,
            "enable_moe_block": True,
            "num_experts": 128,
            "top_k_experts": 8,
            "moe_intermediate_size": 704,
            "final_logit_softcapping": 30.0,
            "max_position_embeddings": 262144,
            "pad_token_id": 0,
            "bos_token_id": 2,
        },
        "vision_config": {
            "num_hidden_layers": 27,
            "hidden_size": 1152,
            "intermediate_size": 4304,
            "num_attention_heads": 16,
            "num_key_value_heads": 16,
            "head_dim": 72,
            "position_embedding_size": 10240,
            "standardize": True,
        },
    },
}


def small_model(name: str) -> list[str]:
    """Builds the model, and returns the settings with which a run takes it."""
    folder = MODELS / name  # vLLM's cache of compiled graphs depends on this path.
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    (folder / "config.json").write_text(json.dumps(CONFIGS[name]))
    model = build_small_model(Release(folder), folder)
    return [f"model={model.base}", "data/template=plain"]
