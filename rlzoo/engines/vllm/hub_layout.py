"""Converts weights from a model's in-memory layout to that of its files on the hub.

vLLM loads weights by the names and shapes that they have in these files.

transformers renames, fuses and transposes weights when it loads a model, and undoes that when it
saves one. `CORRECTIONS` lists the families for which vLLM needs a different layout than the saved
one.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator

from torch import Tensor
from transformers import PreTrainedModel
from transformers.core_model_loading import revert_weight_conversion

from rlzoo.models.gather import stored_weights

Weights = dict[str, Tensor]
# A function that converts the weights of one layer to the layout that vLLM loads.
Conversion = Callable[[PreTrainedModel, Weights], Weights]

# Matches the part of a weight's name that identifies its layer, such as model.layers.7.
LAYER = re.compile(r".*?\.\d+(?=\.)")
TOWER_PREFIX = re.compile(r"vision_tower\.(?!vision_model\.)")


def to_hub_layout(
    model: PreTrainedModel, named_tensors: Iterable[tuple[str, Tensor]]
) -> Iterator[tuple[str, Tensor]]:
    """Yields the weights with the names and shapes that they have in the hub's files.

    To bound memory use, each layer is converted as soon as all its weights have arrived.

    Args:
        model: a model of the trainer's class. Its own weights are not read.
        named_tensors: a tensor for each of the model's `stored_weights`.
    """
    convert = CORRECTIONS.get(model.config.model_type, saved_weights)
    sizes = Counter(map(layer_of, stored_weights(model)))
    pending: defaultdict[str, Weights] = defaultdict(dict)
    for name, tensor in named_tensors:
        layer = layer_of(name)
        pending[layer][name] = tensor
        if len(pending[layer]) == sizes[layer]:
            yield from convert(model, pending.pop(layer)).items()


def layer_of(name: str) -> str:
    """Returns the layer's name for a weight, such as model.layers.7.

    For a weight outside the layers, it returns the name of the weight's module.
    """
    layer = LAYER.match(name)
    return layer[0] if layer else name.rpartition(".")[0]


def saved_weights(model: PreTrainedModel, weights: Weights) -> Weights:
    """Converts weights to the layout in which `save_pretrained` writes them."""
    converted: Weights = revert_weight_conversion(model, weights)
    return converted


def with_vision_model_prefix(model: PreTrainedModel, weights: Weights) -> Weights:
    """Adds the prefix `vision_model.` to the weights of CLIP and SigLIP vision towers.

    transformers restores this prefix only if it has read it from the model's files.
    """
    converted = saved_weights(model, weights)
    tower = model.config.vision_config.model_type
    # A LLaVA model may have Pixtral's vision tower, which gets no prefix.
    if tower not in ("clip_vision_model", "siglip_vision_model"):
        return converted
    return {TOWER_PREFIX.sub(r"\g<0>vision_model.", name): x for name, x in converted.items()}


def with_transposed_experts(model: PreTrainedModel, weights: Weights) -> Weights:
    """Swaps the last two axes of the experts' weights, to match the hub's files.

    transformers loads experts with these axes in either order, but saves them in its own order.
    """
    converted = saved_weights(model, weights)
    return {
        name: tensor.mT if ".experts." in name else tensor for name, tensor in converted.items()
    }


def with_single_experts(model: PreTrainedModel, weights: Weights) -> Weights:
    """Splits the stacked experts of gpt-oss into one tensor per expert.

    vLLM accepts the stacked experts of the model's files only at its start.
    """
    converted = {}
    for name, tensor in saved_weights(model, weights).items():
        if ".experts." in name:
            for index, expert in enumerate(tensor):
                converted[name.replace(".experts.", f".experts.{index}.")] = expert
        else:
            converted[name] = tensor
    return converted


def without_identity_experts(model: PreTrainedModel, weights: Weights) -> Weights:
    """Drops the weights of LongCat's identity experts, which just return their input.

    transformers allocates weights for these experts but does not use them.
    """
    count = model.config.n_routed_experts
    routed = {
        name: tensor[:count] if ".experts." in name else tensor for name, tensor in weights.items()
    }
    return saved_weights(model, routed)


# Weight conversions for the model types whose layout in vLLM is not the one that `save_pretrained`
# writes. Other model types use `saved_weights`.
CORRECTIONS: dict[str, Conversion] = {
    "gemma3": with_vision_model_prefix,
    "gpt_oss": with_single_experts,
    "llava": with_vision_model_prefix,
    "longcat_flash": without_identity_experts,
    "qwen3_vl_moe": with_transposed_experts,
}
