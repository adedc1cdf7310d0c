"""Picks a vision-language model's loading class, and marks models that will get images.

See docs/vision.md.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from torch import Tensor, nn
from transformers import (
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    PretrainedConfig,
    PreTrainedModel,
)
from transformers.models.auto.modeling_auto import (
    MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES,
)

from rlzoo.errors import UserError
from rlzoo.types.images import Images, vision

# The supported model types. Their log-probs with images are tested against transformers' own
# forward pass.
FAMILIES = (
    *("gemma3", "gemma4", "idefics3", "internvl", "llava", "mistral3", "qwen2_5_vl", "qwen3_5"),
    *("qwen3_5_moe", "qwen3_vl", "qwen3_vl_moe", "smolvlm"),
)
# The name of the attribute in which a model keeps its vision tower. The attribute's value is a
# `rlzoo.data.vision.tower.Tower` or None.
TOWER = "image_tower_of_run"


class ImageBackbone(Protocol):
    """A callable that runs a model's backbone on sequences with images.

    See `rlzoo.data.vision.passes.ImagePass`.
    """

    shifts: Tensor | None

    def __call__(self, **arguments: Any) -> Any: ...

    def packed(self, indices: Tensor) -> ImageBackbone: ...


def takes_images(config: PretrainedConfig) -> bool:
    """Returns whether a model configuration describes a model with a vision tower."""
    is_listed = config.model_type in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES
    return is_listed and getattr(config, "vision_config", None) is not None


def has_causal_class(config: PretrainedConfig) -> bool:
    """Returns whether AutoModelForCausalLM can load a model. For most vision models it cannot."""
    is_remote = "AutoModelForCausalLM" in (getattr(config, "auto_map", None) or ())
    return is_remote or config.model_type in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES


def has_text_class(config: PretrainedConfig) -> bool:
    """Returns whether AutoModelForCausalLM loads a multimodal model without its towers."""
    causal = MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(config.model_type)
    whole = MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES.get(config.model_type)
    return takes_images(config) and causal not in (None, whole)


def auto_class(config: PretrainedConfig, images: bool = False) -> Any:
    """Returns the auto class of transformers with which to load a model.

    Args:
        images: whether to load the vision tower. This only matters if the family also has a
            text-only class.
    """
    needs_tower = not has_causal_class(config) or (images and config.model_type in FAMILIES)
    if needs_tower and takes_images(config):
        return AutoModelForImageTextToText
    return AutoModelForCausalLM


def check_takes_images(config: PretrainedConfig, source: str) -> None:
    """Raises a UserError unless rlzoo can give images to a model.

    Args:
        source: names the model in the error message.
    """
    if takes_images(config) and config.model_type in FAMILIES:
        return
    problem = (
        "belongs to an unsupported model family" if takes_images(config) else "has no vision tower"
    )
    raise UserError(
        f"{source} ({config.model_type}) cannot read images: it {problem}. Choose a model from one"
        f" of these families: {', '.join(FAMILIES)}. In Python, load it with"
        " AutoModelForImageTextToText. To train on text only, set data.image_column=null and"
        " model.images=auto."
    )


def expect_images(model: PreTrainedModel, source: str) -> None:
    """Marks a model as one whose prompts may have images; see `check_takes_images`."""
    check_takes_images(model.config, source)
    vars(model).setdefault(TOWER, None)


def reads_images(model: nn.Module) -> bool:
    """Returns whether a model's prompts may have images, as set by `expect_images`."""
    return TOWER in vars(model)


def has_image_blocks(config: PretrainedConfig) -> bool:
    """Returns whether attention is bidirectional among the tokens of an image."""
    bidirectional = getattr(config.get_text_config(), "use_bidirectional_attention", None)
    return config.model_type == "gemma3" or bidirectional == "vision"


def tower_names(model: PreTrainedModel) -> list[str]:
    """Returns the full names of non-language modules, such as vision tower and projector."""
    decoder = model.get_decoder()
    prefix = model.base_model_prefix
    return [f"{prefix}.{name}" for name, x in model.base_model.named_children() if x is not decoder]


def image_pass(
    model: PreTrainedModel, input_ids: Tensor, images: Sequence[Images | None]
) -> ImageBackbone | None:
    """Returns a callable that runs the model's backbone on a batch of tokens with these images.

    The result is None if no row has an image.
    """
    if not any(images):
        return None
    backbone: ImageBackbone = vision("passes").ImagePass.of(model, input_ids, images)
    return backbone
