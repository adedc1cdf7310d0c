"""Built-in sizes of some recipes' models, so that `plan=true` need not download them."""

from typing import Any

from transformers import AutoConfig, PretrainedConfig

from rlzoo.models.loading import load_config

# KEYS names config fields, and SIZES holds their values from each listed model's published
# config.json. This lets `plan=true` work for these models without the Hugging Face hub. A real run
# reads the model's own config.json.
KEYS = (
    "model_type",
    "vocab_size",
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "max_position_embeddings",
    "tie_word_embeddings",
)
QWEN_1_5B = ("qwen2", 151936, 1536, 8960, 28, 12, 2)
SIZES: dict[str, tuple[Any, ...]] = {
    "Qwen/Qwen2.5-0.5B-Instruct": ("qwen2", 151936, 896, 4864, 24, 14, 2, 32768, True),
    "Qwen/Qwen2.5-1.5B-Instruct": (*QWEN_1_5B, 32768, True),
    "Qwen/Qwen2.5-Math-1.5B": (*QWEN_1_5B, 4096, True),
    "Qwen/Qwen2.5-Math-7B": ("qwen2", 152064, 3584, 18944, 28, 28, 4, 4096, False),
    "Qwen/Qwen3.5-4B": ("qwen3_5", 248320, 2560, 9216, 32, 16, 4, 262144, True),
    "Qwen/Qwen3-30B-A3B": ("qwen3_moe", 151936, 2048, 6144, 48, 32, 4, 40960, False),
    "deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B": (*QWEN_1_5B, 131072, False),
    "meta-llama/Llama-3.2-3B-Instruct": ("llama", 128256, 3072, 8192, 28, 24, 8, 131072, True),
}
# Further fields of the mixtures of experts in SIZES.
MIXTURES = {
    "Qwen/Qwen3-30B-A3B": {
        "head_dim": 128,
        "num_experts": 128,
        "num_experts_per_tok": 8,
        "moe_intermediate_size": 768,
        "norm_topk_prob": True,
    },
}
# The vision towers of those models that have one. SIZES then describes the language model.
TOWERS = {
    "Qwen/Qwen3.5-4B": {
        "depth": 24,
        "hidden_size": 1024,
        "intermediate_size": 4096,
        "out_hidden_size": 2560,
    },
}


def read_config(
    path: str, trust_remote_code: bool = False, key: str = "model.path"
) -> PretrainedConfig:
    """Returns a model's configuration, from the built-in table SIZES if the model is listed.

    The configuration of any other model is read with `load_config`.
    """
    if path not in SIZES:
        return load_config(path, trust_remote_code, key)
    sizes = dict(zip(KEYS, SIZES[path], strict=True)) | MIXTURES.get(path, {})
    family = str(sizes.pop("model_type"))
    if path in TOWERS:
        is_tied = sizes["tie_word_embeddings"]
        sizes = {
            "text_config": sizes,
            "vision_config": TOWERS[path],
            "tie_word_embeddings": is_tied,
        }
    config: PretrainedConfig = AutoConfig.for_model(family, **sizes)
    return config
