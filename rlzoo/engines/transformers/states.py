"""The cache of engine=transformers for layers with a recurrent or convolution state.

Qwen3.5, LFM2 and the Mamba families have such layers, in addition to attention or instead of it. A
state has the same size at any sequence length. Unlike keys and values, it cannot be rolled back to
an earlier token.
"""

import importlib.util
import logging
import math
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn
from transformers import DynamicCache, PretrainedConfig, PreTrainedModel
from transformers.cache_utils import (
    DYNAMIC_LAYER_TYPE_MAPPING,
    CacheLayerMixin,
    LinearAttentionAndFullAttentionLayer,
    LinearAttentionLayer,
)

from rlzoo.engines.transformers.kv_cache import KVCache, KVLayer, RowSelection

log = logging.getLogger(__name__)


class Kernels(NamedTuple):
    """A package whose GPU kernels transformers calls instead of its own PyTorch code."""

    package: str  # the name under which pip installs the package
    module: str
    # The package replaces those functions of transformers whose names contain one of these words.
    words: tuple[str, ...]


KERNELS = (
    Kernels("flash-linear-attention", "fla", ("delta_rule", "delta_attention")),
    Kernels("mamba-ssm", "mamba_ssm", ("selective_state_update",)),
    Kernels("causal-conv1d", "causal_conv1d", ("causal_conv1d",)),
)
# Each tuple names the size attributes of one kind of recurrent layer. The product of their values
# is the size of the layer's state.
STATE_SHAPES = (
    ("num_v_heads", "head_k_dim", "head_v_dim"),  # Gated DeltaNet
    ("intermediate_size", "ssm_state_size"),  # Mamba
    ("num_heads", "head_dim", "head_dim"),  # Kimi's delta attention
)
# These keys of config.json count the heads of a recurrent layer, or the groups of its heads.
STATE_HEADS = (
    *("linear_num_key_heads", "linear_num_value_heads"),  # Gated DeltaNet
    *("mamba_num_heads", "mamba_n_heads", "n_groups", "mamba_n_groups"),  # Mamba 2
)


def has_states(config: PretrainedConfig) -> bool:
    """Returns whether transformers caches a recurrent or convolution state for any layer."""
    return any(issubclass(kind, LinearAttentionLayer) for kind in cache_layer_kinds(config))


def num_state_parts(config: PretrainedConfig) -> int:
    """Returns into how many equal parts the heads of the recurrent layers can be split.

    Tensor parallelism must divide it. The result is 0, which every number divides, if there are no
    such heads. A single group is no limit, since vLLM gives each GPU a copy of it.
    """
    text = config.get_text_config()
    counts = (getattr(text, name, None) for name in STATE_HEADS)
    return math.gcd(*(count for count in counts if isinstance(count, int) and count > 1))


def num_layers_without_keys(config: PretrainedConfig) -> int:
    """Counts the layers that cache only a state, and no keys and values."""
    kinds = [kind for kind in cache_layer_kinds(config) if issubclass(kind, LinearAttentionLayer)]
    return sum(not issubclass(kind, CacheLayerMixin) for kind in kinds)


def cache_layer_kinds(config: PretrainedConfig) -> list[type]:
    """Returns the cache-layer class that transformers uses for each layer of the model.

    The list is empty if the config has no `layer_types`.
    """
    names = getattr(config.get_text_config(), "layer_types", None) or ()
    return [DYNAMIC_LAYER_TYPE_MAPPING.get(name, object) for name in names]


class StateKVLayer(LinearAttentionAndFullAttentionLayer, KVLayer):  # type: ignore[misc]
    """The cache of a layer with both recurrent states and attention, as in Falcon-H1."""


class StateCache(KVCache):
    """A cache for R rows that holds recurrent and convolution states besides keys and values.

    The states stay in transformers' own cache layers, and keys and values are in `KVLayer`s.
    """

    def __init__(self, config: PretrainedConfig) -> None:
        super().__init__([with_room(layer) for layer in DynamicCache(config=config).layers])

    def get_seq_length(self, layer_idx: int = 0) -> int:
        # The cache tracks the length itself, since a recurrent state does not record it.
        return self.length

    def get_mask_sizes(self, query_length: int, layer_idx: int) -> tuple[int, int]:
        return self.length + query_length, 0

    def join(self, parts: Sequence[tuple[Self, RowSelection]], spare: int = 0) -> None:
        super().join(parts, spare)
        for i, layer in enumerate(self.layers):
            if isinstance(layer, LinearAttentionLayer):
                join_states(layer, [(cache.layers[i], part.rows) for cache, part in parts])


def with_room(layer: Any) -> Any:
    """Replaces an empty KV layer of transformers' cache with one that preallocates memory.

    A layer without keys and values is returned unchanged.
    """
    if not isinstance(layer, CacheLayerMixin):
        return layer
    if isinstance(layer, LinearAttentionLayer):
        return StateKVLayer(number_of_states=layer.number_of_states)
    return KVLayer()


def join_states(layer: LinearAttentionLayer, parts: Sequence[tuple[Any, Tensor]]) -> None:
    """Concatenates selected rows of several layers' states, and stores them in `layer`.

    The first of these layers may be `layer` itself.
    """
    kinds: dict[str, Callable[..., Tensor]] = {
        "conv_states": layer.update_conv_state,
        "recurrent_states": layer.update_recurrent_state,
    }
    for name, initialize in kinds.items():
        states = getattr(layer, name)
        for index in states:
            if getattr(parts[0][0], name)[index] is None:  # The model does not use this state.
                continue
            joined = torch.cat([getattr(source, name)[index][rows] for source, rows in parts])
            if states[index] is None:
                initialize(joined, state_idx=index)
            else:
                states[index] = joined


def state_elements(model: PreTrainedModel) -> int:
    """Counts the elements of one sequence's recurrent and convolution states in all layers.

    The model may be on the meta device.
    """
    if not has_states(model.config):
        return 0
    total = 0
    for module in model.modules():
        if isinstance(module, nn.Conv1d):
            total += module.in_channels * module.kernel_size[0]
        elif any(isinstance(child, nn.Conv1d) for child in module.children()):
            total += recurrent_elements(module)
    return total


def recurrent_elements(layer: nn.Module) -> int:
    for names in STATE_SHAPES:
        if all(hasattr(layer, name) for name in names):
            return torch.Size([getattr(layer, name) for name in names]).numel()
    return 0


def optional_kernels(model: PreTrainedModel) -> dict[str, bool]:
    """Maps each kernel package that suits the model's layers to whether it is installed."""
    files = {type(module).__module__ for module in model.modules()}
    functions = [name for file in files for name in vars(sys.modules[file])]
    return {
        kernels.package: importlib.util.find_spec(kernels.module) is not None
        for kernels in KERNELS
        if any(word in name for name in functions for word in kernels.words)
    }


def suggest_kernels(model: PreTrainedModel) -> None:
    """Logs the missing packages that would speed up a model with recurrent states.

    On a GPU, the message is a warning.
    """
    kernels = optional_kernels(model)
    if missing := [package for package, is_installed in kernels.items() if not is_installed]:
        log.log(
            logging.WARNING if model.device.type == "cuda" else logging.INFO,
            "%s generates and trains faster on a GPU with optional kernels, which are not"
            " installed: pip install --no-build-isolation %s",
            type(model).__name__,
            " ".join(missing),
        )
