"""Small random models whose files are laid out as their makers publish them."""

import json

import torch
from safetensors.torch import load_file, save_file
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    AutoTokenizer,
)

from rlzoo.models.paths import TINY

TEXT = {
    "vocab_size": 353,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 16,
    "eos_token_id": 0,
    "pad_token_id": 1,
    "bos_token_id": None,
}
HYBRID = {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 2,
    "mtp_num_hidden_layers": 1,
}
EXPERTS = {"num_experts": 2, "num_experts_per_tok": 2, "moe_intermediate_size": 8}
TOWER = {"depth": 1, "hidden_size": 16, "num_heads": 2, "intermediate_size": 16, "patch_size": 2}
FP8 = {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [8, 8]}


def read_weights(folder):
    return {k: x for file in folder.glob("*.safetensors") for k, x in load_file(file).items()}


def read_config(folder):
    return json.loads((folder / "config.json").read_text())


def rewrite(folder, weights, **settings):
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    (folder / "config.json").write_text(json.dumps(read_config(folder) | settings))


def write(folder, family, auto=AutoModelForCausalLM, is_fused=False, **settings):
    """Writes a model in bfloat16 with the tiny policy's tokenizer, and returns its weights."""
    torch.manual_seed(0)
    model = auto.from_config(AutoConfig.for_model(family, **settings), dtype=torch.bfloat16)
    model.save_pretrained(folder, save_original_format=not is_fused)
    AutoTokenizer.from_pretrained(TINY).save_pretrained(folder)
    return read_weights(folder)


def nested(folder, family="qwen3_5", **settings):
    """A language model with a class of its own, a vision tower, and a draft head as a module."""
    rope = {"rope_type": "default", "partial_rotary_factor": 0.5, "mrope_section": [2, 1, 1]}
    text = TEXT | HYBRID | {"rope_parameters": rope} | settings
    tower = TOWER | {"out_hidden_size": 32, "num_position_embeddings": 4}
    sections = {"text_config": text, "vision_config": tower}
    weights = write(folder, family, AutoModelForImageTextToText, is_fused=True, **sections)
    # Its experts are stored one by one, even if those of the model are fused.
    names = ("mtp.fc.weight", "mtp.layers.0.mlp.experts.0.down_proj.weight")
    rewrite(folder, weights | {name: torch.randn(32, 8).bfloat16() for name in names})
    (folder / "preprocessor_config.json").write_text("{}")


def nested_mixture(folder):
    nested(folder, "qwen3_5_moe", shared_expert_intermediate_size=8, **EXPERTS)


def nested_by_prefix(folder):
    """Llama 4, whose text class does not declare that it skips the tower."""
    text = TEXT | {"intermediate_size_mlp": 32, "num_local_experts": 2}
    tower = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    tower |= {"intermediate_size": 64, "vision_output_dim": 16, "image_size": 28}
    tower |= {"projector_input_dim": 16, "projector_output_dim": 16}
    write(folder, "llama4", AutoModelForImageTextToText, text_config=text, vision_config=tower)


def mixture(folder):
    """Experts that are stored one by one, and a draft head as one more layer."""
    weights = write(folder, "qwen3_moe", num_nextn_predict_layers=1, **TEXT | EXPERTS)
    head = {k.replace("layers.1.", "layers.2."): x + 1 for k, x in weights.items() if "s.1." in k}
    head = {name: x for name, x in head.items() if name.startswith("model.layers.2.")}
    rewrite(folder, weights | head)


def state_space(folder):
    """A config with an infinite value, and with code for a family that transformers has."""
    sizes = {"mamba_n_heads": 4, "mamba_d_head": 16, "mamba_d_state": 8, "mamba_chunk_size": 8}
    sizes |= {"layer_types": ["mamba", "attention"], "shared_intermediate_size": 16}
    sizes |= {"num_local_experts": 2, "num_experts_per_tok": 2}
    weights = write(folder, "granitemoehybrid", **TEXT | sizes)
    rewrite(folder, weights, auto_map={"AutoConfig": "configuration.Config"})


def without_prefix(folder):
    """GPT-2, whose files are those of its backbone."""
    weights = write(folder, "gpt2", n_embd=16, n_layer=1, n_head=2, vocab_size=353, eos_token_id=0)
    rewrite(folder, {name.removeprefix("transformer."): x for name, x in weights.items()})


def mxfp4(folder):
    weights = write(folder, "gpt_oss", num_local_experts=2, num_experts_per_tok=2, **TEXT)
    for name in [x for x in weights if x.endswith(("experts.gate_up_proj", "experts.down_proj"))]:
        num_experts, num_inputs, num_outputs = weights.pop(name).shape
        shape = (num_experts, num_outputs, num_inputs // 32)
        weights[f"{name}_blocks"] = torch.randint(0, 256, (*shape, 16), dtype=torch.uint8)
        weights[f"{name}_scales"] = torch.full(shape, 122, dtype=torch.uint8)
    rewrite(folder, weights, quantization_config={"quant_method": "mxfp4"})


def to_fp8(folder):
    """Quantizes the projections of attention and of MLPs, with a scale for each block."""
    weights = read_weights(folder)
    for name in [x for x in weights if x.endswith("_proj.weight") and "visual" not in x]:
        rows, columns = weights[name].shape
        scales = (1 + torch.rand(rows // 8, columns // 8)) / 1000
        expanded = scales.repeat_interleave(8, 0).repeat_interleave(8, 1)
        weights[name] = (weights[name] / expanded).clamp(-448, 448).to(torch.float8_e4m3fn)
        weights[f"{name}_scale_inv"] = scales
    rewrite(folder, weights, quantization_config=FP8)


def fp8_mixture(folder):
    mixture(folder)
    to_fp8(folder)


def fp8_nested(folder):
    nested(folder)
    to_fp8(folder)


WRITERS = {
    writer.__name__: writer
    for writer in (
        *(nested, nested_mixture, nested_by_prefix, mixture, state_space, without_prefix),
        *(mxfp4, fp8_mixture, fp8_nested),
    )
}
