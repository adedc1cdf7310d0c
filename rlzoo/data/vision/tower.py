"""The frozen vision tower and projector of a run, with a cache of their image features.

The tower is a separate module that no strategy shards, so one rank can encode an image while the
others do not. It encodes one image per call. An image's features therefore depend on no other
image, and a run's results do not depend on what is cached.
"""

from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import psutil
import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from rlzoo.data.vision.files import decode
from rlzoo.data.vision.processor import processor_of
from rlzoo.engines.transformers.shared_weights import set_tensor
from rlzoo.errors import UserError
from rlzoo.models.gather import stored_weights, without_partitioning
from rlzoo.models.images import TOWER, reads_images
from rlzoo.models.kernel_defaults import kernel_defaults
from rlzoo.models.loaded import weight_dtype
from rlzoo.models.lora.adapters import PolicyWeights, is_adapter
from rlzoo.models.nesting import model_class
from rlzoo.models.quantization import plain_config
from rlzoo.models.vocabulary import backbone_of
from rlzoo.types.images import ImageFile, Images
from rlzoo.utils.signatures import call_signature

# Each process's feature cache may use this fraction of the machine's memory.
CACHE_SHARE = 1 / 32
MAX_CACHE_BYTES = 16 * 2**30
# The argument through which a model accepts precomputed image features instead of pixels.
ENCODED = "mm_encoder_outputs"


class Features(NamedTuple):
    """The vision tower's output for one image, kept on the CPU for the language model."""

    # The vision tower's `pooler_output`, with the hidden size as last dimension. Its structure
    # depends on the model family.
    embeddings: Tensor | tuple[Tensor, ...]
    # Qwen3-VL's extra image features (DeepStack), which its language model adds after its first
    # layers. Each has shape [image tokens, hidden size].
    layers: tuple[Tensor, ...]
    # The image's number of patches along time, height and width, as a [1, 3] tensor. Qwen's rotary
    # positions need it.
    grid: Tensor | None
    output_class: type  # the class of the tower's output object

    @property
    def pieces(self) -> tuple[Tensor, ...]:
        return (self.embeddings,) if isinstance(self.embeddings, Tensor) else self.embeddings

    @property
    def num_tokens(self) -> int:
        return sum(piece.numel() // piece.shape[-1] for piece in self.pieces)

    @property
    def nbytes(self) -> int:
        return sum(tensor.nbytes for tensor in (*self.pieces, *self.layers))


class Tower:
    """Encodes images with a model's vision weights, and caches the features.

    If the weights are sharded, all ranks must construct it together. Otherwise it shares the memory
    of the model's weights.

    Attributes:
        module: the model's backbone without its language model.
        precision: returns the context manager, such as autocast, in which forward passes run.
        max_bytes: the size limit of the cache, which evicts the least recently used features.
        num_passes: the number of images encoded so far.
    """

    def __init__(self, model: PreTrainedModel) -> None:
        if ENCODED not in call_signature(backbone_of(model).forward).parameters:
            raise UserError(
                f"{type(model).__name__} doesn't accept image features in this version of "
                "transformers. Prompts with images require transformers 5.19 or later."
            )
        self.module = unsharded_tower(model)
        self.precision: Callable[[], AbstractContextManager[None]] = nullcontext
        self.max_bytes = min(MAX_CACHE_BYTES, CACHE_SHARE * psutil.virtual_memory().total)
        self.num_bytes = 0
        self.num_passes = 0
        self.cache: OrderedDict[tuple[str, int | None], Features] = OrderedDict()

    def features(self, images: Images) -> list[Features]:
        """Returns the features of each of a prompt's images, from the cache if possible."""
        features = []
        for file in images.files:
            key = file.digest, images.max_pixels
            if key not in self.cache:
                self.cache[key] = self.encode(file, images)
                self.num_bytes += self.cache[key].nbytes
            self.cache.move_to_end(key)
            features.append(self.cache[key])
            while self.num_bytes > self.max_bytes:
                self.num_bytes -= self.cache.popitem(last=False)[1].nbytes
        return features

    def encode(self, file: ImageFile, images: Images) -> Features:
        """Encodes one image with the vision tower.

        Raises a UserError if the processor and the tower disagree on the number of image tokens.
        """
        pixels = decode(file, images.max_pixels)
        inputs = processor_of(images.model).tensors([pixels], images.max_pixels)
        output = self.run(inputs)
        pooled = output.pooler_output
        features = Features(
            pooled.cpu() if isinstance(pooled, Tensor) else tuple(x.cpu() for x in pooled),
            tuple(x.cpu() for (x,) in getattr(output, "deepstack_features", None) or ()),
            inputs.get("image_grid_thw"),
            type(output),
        )
        num_placeholders = int((inputs["input_ids"] == self.module.config.image_token_id).sum())
        if num_placeholders != features.num_tokens:
            raise UserError(
                f"The processor of {images.model} assigns {num_placeholders} tokens to the image "
                f"{file.path}, but the vision tower of {type(self.module).__name__} produces "
                f"{features.num_tokens}. Use the processor that matches the model."
            )
        return features

    def run(self, inputs: dict[str, Tensor]) -> Any:
        """Runs the tower once without gradients, ignoring the caller's autocast and grad mode."""
        self.num_passes += 1
        weight = next(self.module.parameters())
        encode = self.module.get_image_features
        arguments = {
            name: x.to(weight.device, weight.dtype if x.is_floating_point() else None)
            for name, x in inputs.items()
            if name in call_signature(encode).parameters
        }
        with torch.inference_mode(False), torch.no_grad(), kernel_defaults():
            with torch.autocast(weight.device.type, enabled=False), self.precision():
                return encode(**arguments, return_dict=True)

    def has_weights_of(self, other: Tower) -> bool:
        """Returns whether two towers have equal weights after a cast to the dtype of `other`."""
        own, others = (stored_weights(tower.module) for tower in (self, other))
        return own.keys() == others.keys() and all(
            torch.equal(own[name].to(weight), weight) for name, weight in others.items()
        )


def tower_of(model: PreTrainedModel) -> Tower:
    """Returns the `Tower` that encodes a model's images, and builds it on the first call."""
    if not reads_images(model):
        raise UserError(
            f"A prompt has images, but {type(model).__name__} was loaded as a text-only model, "
            "which is the default when the training data has no images. Set model.images=true."
        )
    if vars(model)[TOWER] is None:
        vars(model)[TOWER] = Tower(model)
    tower: Tower = vars(model)[TOWER]
    return tower


@torch.inference_mode(False)
def unsharded_tower(model: PreTrainedModel) -> Any:
    """Returns the vision part of a model, with unsharded weights.

    This is the model's backbone without its language and audio models.
    """
    backbone: Any = backbone_of(model)
    with torch.device("meta"), without_partitioning():
        # With None, each part gets its own default attention backend.
        tower = model_class(backbone)._from_config(
            plain_config(model), dtype=weight_dtype(model), attn_implementation=None
        )
    decoder = tower.get_decoder()
    for name, child in [*tower.named_children()]:
        if child is decoder or "audio" in name:
            setattr(tower, name, nn.Identity())
    parts = tuple(f"{name}." for name, child in tower.named_children() if [*child.parameters()])
    for name, _ in backbone.named_parameters():
        if name.startswith(parts) and is_adapter(name):
            raise UserError(
                f"The policy has an adapter in its vision tower, {name}, but the tower is frozen. "
                "Add adapters only to the language model."
            )
    weights = PolicyWeights(stored_weights(backbone))
    for name, _ in [*tower.named_parameters()]:
        set_tensor(tower, name, nn.Parameter(weights.base_weight(name).data, requires_grad=False))
    for name, _ in [*tower.named_buffers()]:
        set_tensor(tower, name, backbone.get_buffer(name).data)
    return tower.eval()
