"""Gives the weights of a small model the names and the layout of the published files."""

import re
import tempfile
from pathlib import Path

import torch
from safetensors.torch import load_file
from transformers import PretrainedConfig, PreTrainedModel

from rlzoo.errors import UserError
from rlzoo_bench.families._published.quantization import Weights
from rlzoo_bench.families._published.release import Release, name_pattern, name_patterns
from rlzoo_bench.families._published.sizes import WIDTH

# Quantized files have tensors whose names end in this way, beside a weight or in its place.
QUANTIZED_SUFFIX = re.compile(r"_(blocks|scales|scale_inv)$")


def published_weights(model: PreTrainedModel, release: Release) -> Weights:
    """Returns a model's weights as the release has them before quantization.

    They include the weights that transformers does not load, such as a draft head.
    """
    patterns = {QUANTIZED_SUFFIX.sub("", pattern) for pattern in release.weight_patterns()}
    patterns = {pattern for pattern in patterns if not pattern.endswith("activation_scale")}
    original = saved_weights(model, original_format=True)
    head = draft_head(original, model.config.get_text_config())
    if not patterns:
        return original | head
    # transformers writes two layouts, such as single and stacked experts. Releases use either.
    layouts = (original, saved_weights(model, original_format=False))
    weights = min(layouts, key=lambda layout: len(name_patterns(layout) - patterns))
    if unlisted := name_patterns(weights) - patterns:
        raise UserError(
            f"transformers writes the weight {min(unlisted)}, which {release.folder} does not list."
            " Remove its list of weights to try the layout of transformers."
        )
    weights = weights | {name: x for name, x in head.items() if name_pattern(name) in patterns}
    for pattern in sorted(patterns - name_patterns(weights)):
        weights[re.sub(r"\bN\b", "0", pattern)] = unused_weight(pattern, model)
    return weights


def saved_weights(model: PreTrainedModel, original_format: bool) -> Weights:
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(folder, save_original_format=original_format)
        return {name: x.clone() for name, x in load_file(Path(folder, "model.safetensors")).items()}


def unused_weight(pattern: str, model: PreTrainedModel) -> torch.Tensor:
    """Returns a value for a listed weight that transformers does not write, and never uses."""
    # A head that is tied to the embeddings must equal them.
    if pattern.endswith("lm_head.weight"):
        return model.get_parameter(pattern).detach()
    return torch.randn(WIDTH).bfloat16()


def draft_head(weights: Weights, config: PretrainedConfig) -> Weights:
    """Returns the weights for multi-token prediction that the settings announce, if any.

    A draft head is a copy of the last layer, with a few weights that mix in the next token.
    """
    if getattr(config, "num_nextn_predict_layers", 0):
        layer_prefix = prefix = f"model.layers.{config.num_hidden_layers}."
        norms = ("enorm", "hnorm", "shared_head.norm")
        shapes = {"eh_proj": (WIDTH, 2 * WIDTH)}
        shapes |= dict.fromkeys(("embed_tokens", "shared_head.head"), (config.vocab_size, WIDTH))
    elif getattr(config, "mtp_num_hidden_layers", 0):
        layer_prefix, prefix = "mtp.layers.0.", "mtp."
        norms = ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden")
        shapes = {"fc": (WIDTH, 2 * WIDTH)}
    else:
        return {}
    head = {layer_prefix + name: weight for name, weight in last_layer(weights).items()}
    head |= {f"{prefix}{name}.weight": torch.randn(shape) / 50 for name, shape in shapes.items()}
    head |= {f"{prefix}{name}.weight": torch.ones(WIDTH) for name in norms}
    return {name: weight.bfloat16() for name, weight in head.items()}


def last_layer(weights: Weights) -> Weights:
    """Returns the weights of the layer with the highest index, by their names within it."""
    matches = [match for name in weights if (match := re.search(r"\.layers\.(\d+)\.(.*)", name))]
    last = max(int(match[1]) for match in matches)
    return {match[2]: weights[match.string] for match in matches if int(match[1]) == last}
