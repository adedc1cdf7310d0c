"""Shrinks the sizes in a config.json, and keeps its keys, its nesting and its kinds of layers.

The size of an attention head stays, since rotary embeddings and vLLM's kernels depend on it.
"""

from collections.abc import Hashable, Sequence

from rlzoo_bench.families._published.release import Settings

WIDTH = 128
# Matrices of WIDTH by this size have more elements than ZeRO-3's `persistence_threshold`, so it
# shards the embeddings, the dense MLPs and the stacked experts.
VOCABULARY = MLP_WIDTH = 1024
EXPERT_WIDTH = 256
NUM_HEADS = 4
WINDOW = 32  # tokens

# The largest value of each key
LIMITS = {
    key: limit
    for limit, keys in [
        (WIDTH, "hidden_size out_hidden_size output_proj_dims block_dim conv_dim conv_dim_out"),
        (WIDTH, "vision_output_dim projector_input_dim projector_output_dim mm_embed_dim"),
        (WIDTH, "q_lora_rank moe_latent_size projector_hidden_size"),
        (VOCABULARY, "vocab_size vocab_size_per_layer_input unpadded_vocab_size"),
        (MLP_WIDTH, "intermediate_size intermediate_size_mlp dense_intermediate_size"),
        (MLP_WIDTH, "ffn_hidden_size ffn_dim"),
        (3 * MLP_WIDTH // 2, "block_ff_dim"),
        (EXPERT_WIDTH, "moe_intermediate_size expert_intermediate_size expert_ffn_hidden_size"),
        (EXPERT_WIDTH, "shared_intermediate_size shared_expert_intermediate_size"),
        (EXPERT_WIDTH, "moe_shared_expert_intermediate_size"),
        (NUM_HEADS, "num_attention_heads num_heads swa_num_attention_heads"),
        (2, "num_key_value_heads swa_num_key_value_heads linear_num_value_heads"),
        (1, "num_global_key_value_heads linear_num_key_heads"),
        (4, "num_experts num_local_experts n_routed_experts moe_num_experts zero_expert_num"),
        (2, "num_experts_per_tok num_experts_per_token experts_per_token top_k_experts"),
        (2, "moe_k moe_topk"),
        (1, "n_group topk_group num_expert_groups num_limited_groups"),
        (WINDOW, "sliding_window sliding_window_size attention_chunk_size"),
        (8, "mamba_num_heads mamba_n_heads"),
        (32, "mamba_head_dim mamba_d_head chunk_size mamba_chunk_size"),
        (16, "mamba_d_state ssm_state_size"),
        (2, "n_groups mamba_n_groups"),
        (2 * WIDTH, "mamba_d_ssm"),
        (32, "hidden_size_per_layer_input"),
        (64, "position_embedding_size num_position_embeddings"),
        # This divisor grows with the width. A large one would hide what training changes.
        (4, "logits_scaling"),
        # vLLM computes a rotary embedding for each position.
        (2**18, "max_position_embeddings"),
    ]
    for key in keys.split()
}
# These keys list the indices of the layers of one kind.
LAYER_INDICES = ("full_attn_idxs", "attn_layer_indices", "mlp_only_layers", "moe_layers")
# These keys count the first layers, which are of another kind than the later ones.
FIRST_LAYERS = (
    *("first_k_dense_replace", "num_dense_layers", "moe_layer_start_index"),
    "max_window_layers",
)
LAST_LAYERS = "num_kv_shared_layers"
# With a value N, these keys make every Nth layer one of another kind.
INTERVALS = (
    *("full_attention_interval", "global_attn_every_n_layers", "no_rope_layer_interval"),
    *("interleave_moe_layer_step", "sliding_window_pattern", "_sliding_window_pattern"),
)


def shrink_config(config: Settings) -> Settings:
    """Returns the settings of a small model. Towers keep a single layer."""
    small = shrink_widths(config)
    if "text_config" in config:
        small["text_config"] = shrink_config(config["text_config"])
    elif "num_hidden_layers" in config:
        small |= keep_layers(config, representative_layers(config))
    for key in ("vision_config", "audio_config"):
        if config.get(key):
            small[key] = shrink_tower(config[key])
    if projects_merged_patches(config):
        tower = small["vision_config"]
        # vLLM reads this size from the tower's settings, and defaults to the published one.
        small["out_hidden_size"] = tower["output_dim"] = merged_width(tower)
    return small


def shrink_tower(tower: Settings) -> Settings:
    """Returns the settings of a narrow tower that has only its first layer."""
    small = shrink_widths(tower) | dict.fromkeys(tower.keys() & {"depth", "num_hidden_layers"}, 1)
    if "layer_types" in tower:
        small["layer_types"] = tower["layer_types"][:1]
    return small


def merged_width(tower: Settings) -> int:
    """Returns the number of features in a square of patches that a vision tower merges."""
    return int(tower["hidden_size"] * tower["merge_size"] ** 2)


def projects_merged_patches(config: Settings) -> bool:
    """Returns whether `out_hidden_size` is the size of merged patches, as in Muse Glimmer."""
    tower = config.get("vision_config") or {}
    has_sizes = tower.keys() >= {"hidden_size", "merge_size"}
    return has_sizes and config.get("out_hidden_size") == merged_width(tower)


def shrink_widths(config: Settings) -> Settings:
    sizes = {key: config[key] for key in LIMITS if isinstance(config.get(key), int | float)}
    small = config | {key: type(size)(min(size, LIMITS[key])) for key, size in sizes.items()}
    if "num_key_value_heads" in sizes:
        if sizes["num_key_value_heads"] == sizes.get("num_attention_heads"):
            small["num_key_value_heads"] = small["num_attention_heads"]
    return small


def per_layer_keys(config: Settings) -> list[str]:
    """Returns the keys whose list or string has an entry for each layer."""
    return [
        key
        for key, value in config.items()
        if isinstance(value, list) or (isinstance(value, str) and key.endswith("_pattern"))
        if len(value) == config["num_hidden_layers"] and key not in LAYER_INDICES
        if not key.endswith(("_id", "architectures"))
    ]


def intervals(config: Settings) -> dict[str, int]:
    return {key: config[key] for key in INTERVALS if type(config.get(key)) is int and config[key]}


def layer_kind(config: Settings, layer: int) -> Hashable:
    """Returns all that the settings say of one layer."""
    return (
        *(str(config[key][layer]) for key in per_layer_keys(config)),
        *(layer in (config.get(key) or ()) for key in LAYER_INDICES),
        *(layer < (config.get(key) or 0) for key in FIRST_LAYERS),
        *((layer + 1) % interval == 0 for interval in intervals(config).values()),
        layer >= config["num_hidden_layers"] - (config.get(LAST_LAYERS) or 0),
    )


def representative_layers(config: Settings) -> list[int]:
    """Returns the index of the first layer of each kind, or of the first two if all are equal."""
    layers = range(config["num_hidden_layers"])
    first_layers = {layer_kind(config, layer): layer for layer in reversed(layers)}
    return sorted(first_layers.values()) if len(first_layers) > 1 else [*layers[:2]]


def keep_layers(config: Settings, layers: Sequence[int]) -> Settings:
    """Returns the settings that change if the model has only these layers."""
    changes: Settings = {"num_hidden_layers": len(layers)}
    for key in per_layer_keys(config):
        entries = [config[key][layer] for layer in layers]
        changes[key] = "".join(entries) if isinstance(config[key], str) else entries
    for key in filter(config.get, LAYER_INDICES):
        changes[key] = [i for i, layer in enumerate(layers) if layer in config[key]]
    for key in filter(config.get, FIRST_LAYERS):
        changes[key] = sum(layer < config[key] for layer in layers)
    for key, interval in intervals(config).items():
        changes[key] = 1 + sum(layer < interval - 1 for layer in layers)
    if config.get(LAST_LAYERS):
        first_shared = config["num_hidden_layers"] - config[LAST_LAYERS]
        changes[LAST_LAYERS] = sum(layer >= first_shared for layer in layers)
    return changes
