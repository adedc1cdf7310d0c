"""Estimates the memory of training on each rank, in bytes, from a model's configuration.

Weights, gradients, optimizer states and buffers follow from the sizes of the model. Activations
depend on the code of its layers, so `rlzoo.memory.activations` measures them.

A float32 element has 4 bytes, a bfloat16 element 2. `ComputeDtype` is one of:

- `float32`: `32-true`;
- `autocast`: `bf16-mixed` under DDP or on one rank. Weights, residual stream and norms are float32,
  linear layers and attention bfloat16;
- `half`: `bf16-true`, and `bf16-mixed` under DeepSpeed and FSDP. All except sums is bfloat16.

`rlzoo bench peak` compares the estimates with measured tensors, `rlzoo bench
memory` those of `states` on several ranks.
"""

import math
import re
from typing import Literal, NamedTuple

from torch import nn
from transformers import PretrainedConfig, PreTrainedModel
from transformers.pytorch_utils import Conv1D

from rlzoo.engines.transformers.states import num_layers_without_keys, state_elements
from rlzoo.models.vocabulary import MAX_STORED_LOGITS, TILE_ELEMENTS

ComputeDtype = Literal["float32", "autocast", "half"]
Sharding = Literal["ddp", "fsdp", "zero1", "zero2", "zero3"]  # ddp: also a single rank
PARTS = ("weights", "gradients", "optimizer")
BUCKET = 500_000_000  # elements that DeepSpeed exchanges at once by default
TILE = {device: 4 * n for device, n in TILE_ELEMENTS.items()}  # bytes of a tile of logits
PACKED_BYTES = 0.5  # of a weight in 4 bits
SCALE_BYTES = 4 / 64  # its share of the float32 scale of its block
EXPERTS = re.compile("experts|moe")  # in the name of a weight that joins those of all experts
TILES = 4  # at once: logits, probabilities, their gradient, and a temporary
DIVERGENCE_TILES = 10  # at once, in the backward pass of the Jensen-Shannon divergence


class Shape(NamedTuple):
    """Sizes of a causal language model, in elements."""

    parameters: int
    linear: int  # parameters of linear layers except the head, which autocast casts
    largest: int  # parameters of the largest tensor
    layers: int
    width: int  # of the residual stream
    queries: int  # heads times head size
    keys: int  # key-value heads times head size
    heads: int
    inner: int  # width of the MLP, or of all active experts of a token
    vocabulary: int
    tied: bool = True  # the head is the embedding
    row_states: int = 0  # recurrent and convolution states of a sequence, over all layers
    state_layers: int = 0  # of the layers, those without keys and values
    experts: int = 0  # parameters of the routed experts of a mixture
    expert_share: float = 1.0  # of these experts, that a token uses

    @property
    def active(self) -> float:
        """Parameters that a token uses."""
        return self.used_by(1)

    def used_by(self, tokens: float) -> float:
        """Expected parameters that some of so many tokens use, if they choose experts at random."""
        return self.parameters - self.experts * math.pow(1 - self.expert_share, tokens)

    @property
    def key_heads(self) -> int:
        """The number of heads of keys and values."""
        return self.keys * self.heads // self.queries

    @property
    def head(self) -> int:
        """Parameters of the output head."""
        return self.vocabulary * self.width

    @property
    def layer(self) -> int:
        """Parameters of one layer."""
        outside = self.parameters - self.head * (1 if self.tied else 2)
        return max(1, outside) // self.layers


class Setting(NamedTuple):
    """The training settings that memory depends on."""

    sharding: Sharding = "ddp"
    ranks: int = 1
    compute_dtype: ComputeDtype = "float32"
    bytes_per_weight: int = 4  # as loaded
    recompute: bool = False  # gradient checkpointing
    adapters: int | None = None  # parameters of LoRA; None trains all weights
    critic: bool = False  # PPO's, with its own backbone
    reference: bool = False  # a frozen copy of the policy
    teachers: tuple[Shape, ...] = ()  # other frozen models
    offload: bool = False  # ZeRO's states in host memory
    fused: bool = True  # the optimizer makes no temporaries
    moments: int = 8  # bytes per parameter of the optimizer's state; 8 for AdamW
    device: Literal["cpu", "cuda"] = "cuda"
    quantized: bool = False  # the frozen linear layers have 4 bits
    average: bool = False  # a frozen copy of the policy that is its moving average
    distributions: bool = False  # the loss compares those of policy and teacher
    nodes: int = 1  # The ranks are on so many machines.

    @property
    def models(self) -> int:
        """Trained models of the policy's size."""
        return 2 if self.critic else 1

    @property
    def linear_bytes(self) -> int:
        """Bytes of an element in linear layers."""
        return 4 if self.compute_dtype == "float32" else 2


class Activations(NamedTuple):
    """Bytes per token of a pass through a model's layers."""

    stored: float  # at the end of the forward pass
    peak: float  # in the forward or the backward pass
    is_measured: bool = True  # False: they are those of a Llama with the model's shape


def shape_of(config: PretrainedConfig, model: PreTrainedModel) -> Shape:
    """Reads the shape from a configuration and its model, which may be on the meta device.

    Defaults for missing keys: heads of 128 elements, and an MLP of four times the width.
    """
    text = config.get_text_config()
    if getattr(text, "is_heterogeneous", False):  # such as Gemma 4, whose heads differ by layer
        text = text.per_layer_config[0]
    sizes = [p.numel() for p in model.parameters()]
    output = model.get_output_embeddings()
    embedding = model.get_input_embeddings()
    modules = [m for m in model.modules() if m is not output]
    linear = [m for m in modules if type(m) is nn.Linear or type(m) is Conv1D]

    def read(*names: str, default: int) -> int:
        values = (getattr(text, name, None) for name in names)
        return next((value for value in values if isinstance(value, int) and value > 0), default)

    width = read("hidden_size", "n_embd", "d_model", default=1024)
    heads = read("num_attention_heads", "n_head", "n_heads", default=max(1, width // 128))
    head_size = read("head_dim", default=width // heads)
    inner = read("intermediate_size", "n_inner", "ffn_dim", default=4 * width)
    if experts := read("num_experts_per_tok", default=0):
        inner = experts * read("moe_intermediate_size", default=inner)
    routed = [p for name, p in model.named_parameters() if p.ndim == 3 and EXPERTS.search(name)]
    chosen = read("num_experts_per_tok", "top_k_experts", "moe_topk", "moe_k", default=0)
    return Shape(
        parameters=sum(sizes),
        linear=sum(m.weight.numel() for m in linear),
        largest=max(sizes),
        layers=read("num_hidden_layers", "n_layer", "n_layers", default=12),
        width=width,
        queries=heads * head_size,
        keys=read("num_key_value_heads", default=heads) * head_size,
        heads=heads,
        inner=inner,
        vocabulary=read("vocab_size", default=max(sizes) // width),
        tied=getattr(output, "weight", None) is getattr(embedding, "weight", None),
        row_states=state_elements(model),
        state_layers=num_layers_without_keys(config),
        experts=sum(weight.numel() for weight in routed),
        expert_share=min(1.0, chosen / len(routed[0])) if routed and chosen else 1.0,
    )


def states(
    sharding: Sharding, parameters: int, ranks: int, half: bool, moments: int = 8
) -> dict[str, float]:
    """Weights, gradients and optimizer states by name (arXiv:1910.02054 section 3.1).

    docs/scale.md has the table. DeepSpeed's float32 copy of the weights counts as optimizer state.
    The paper has all gradients for zero1, which holds during the backward pass; the step only needs
    a rank's shard.
    """
    local = {part: parameters / ranks for part in PARTS}  # parameters on this rank
    if sharding == "ddp":
        local = dict.fromkeys(PARTS, float(parameters))
    elif sharding in ("zero1", "zero2"):
        local["weights"] = parameters
    element = 2 if half and sharding.startswith("zero") else 4
    gradient = element if sharding == "zero1" else 4
    optimizer = moments + (4 if sharding.startswith("zero") else 0)
    sizes = {"weights": element, "gradients": gradient, "optimizer": optimizer}
    return {part: local[part] * sizes[part] for part in PARTS}


def head(shape: Shape, setting: Setting, layers: Activations, tokens: int) -> float:
    """Bytes for the log-probs of a microbatch.

    These are tiles of logits, hidden states with their float32 gradient, and the new gradient of
    the head. Few logits are stored; they are freed before the layers' backward pass, so that only
    the excess over its memory counts.
    """
    hidden = tokens * shape.width * (4 + setting.linear_bytes)
    weight = 2 if setting.compute_dtype == "half" else 4
    gradient = 0 if setting.adapters is not None else weight * shape.head
    logits = tokens * shape.vocabulary
    is_stored = logits <= MAX_STORED_LOGITS and setting.adapters is None
    excess = max(0.0, 4.0 * logits * is_stored - tokens * (layers.peak - layers.stored))
    return TILES * TILE[setting.device] + hidden + gradient + excess


def divergence(shape: Shape, setting: Setting, tokens: int) -> float:
    """Bytes beyond `head` for a divergence of distributions.

    These are further tiles, the hidden states of both models, the float32 sum of the head's
    gradients, and the heads that are gathered or cast as a whole.
    """
    teachers = setting.teachers or (shape,)
    tiles = (DIVERGENCE_TILES - TILES) * TILE[setting.device]
    hidden = 4 * tokens * (shape.width + max(teacher.width for teacher in teachers))
    gradient = 0 if setting.adapters is not None else 4 * shape.head
    copied = 0
    if setting.compute_dtype == "autocast":
        copied = shape.head + sum(teacher.head for teacher in teachers if teacher.tied)
    elif setting.sharding in ("fsdp", "zero3"):
        copied = sum(teacher.head for teacher in teachers)
    return tiles + hidden + gradient + setting.linear_bytes * copied


def exchange(shape: Shape, setting: Setting) -> float:
    """Bytes of the buffers for communication between ranks during the backward pass.

    DDP's buckets hold the gradients, except those of an update's first microbatches, which the last
    one adds. FSDP gathers two layers, or embedding and head, and reduces a layer's gradient in
    float32. ZeRO-3 gathers up to 1e9 elements.
    """
    if setting.ranks == 1:
        return 0
    if setting.sharding == "ddp":
        return 4 * (shape.parameters if setting.adapters is None else setting.adapters)
    element = setting.linear_bytes
    if setting.sharding == "fsdp":
        return element * (2 * shape.layer + 2 * shape.head) + 4 * shape.layer
    gathered = 2 * BUCKET if setting.sharding == "zero3" else BUCKET
    return element * (min(BUCKET, shape.parameters) + min(gathered, shape.parameters))


def training(shape: Shape, setting: Setting, layers: Activations, tokens: int) -> dict[str, float]:
    """Peak bytes by part in an update of several microbatches with `tokens` tokens each."""
    parts = module_states(shape, setting) | frozen_models(shape, setting)
    parts["casts"] = setting.models * casts(shape, setting)
    parts["exchange"] = setting.models * exchange(shape, setting)
    parts["activations"] = tokens * (layers.peak + (setting.models - 1) * layers.stored)
    parts["logits"] = head(shape, setting, layers, tokens)
    if setting.distributions:
        parts["logits"] += divergence(shape, setting, tokens)
    per_parameter = setting.moments + (4 if setting.sharding.startswith("zero") else 0)
    if not setting.fused and per_parameter:
        parts["step"] = 4 * parts["optimizer"] / per_parameter
    if setting.sharding == "zero1" and setting.compute_dtype != "float32":
        parts["gradients"] = setting.models * 2 * shape.parameters
    return parts


def casts(shape: Shape, setting: Setting) -> float:
    """Bytes of the bfloat16 copies that autocast makes of the weights of linear layers.

    Lightning turns autocast's cache off, so a copy serves one call and its backward pass: with
    gradient checkpointing, only those of one layer exist at once. Weights in 4 bits are dequantized
    for one call, in any precision.
    """
    if setting.quantized:
        return (setting.bytes_per_weight + setting.linear_bytes) * shape.width * shape.inner
    has_adapters = setting.adapters is not None
    if setting.compute_dtype != "autocast" or (has_adapters and setting.bytes_per_weight == 2):
        return 0
    return 2 * shape.linear / (shape.layers if setting.recompute else 1)


def module_states(shape: Shape, setting: Setting) -> dict[str, float]:
    """Weights, gradients and optimizer states of the trained module, with its frozen weights."""
    half = setting.compute_dtype != "float32"
    sharding = setting.sharding
    trained = shape.parameters if setting.adapters is None else setting.adapters
    parts = states(sharding, setting.models * trained, setting.ranks, half, setting.moments)
    if setting.adapters is not None:  # the frozen policy
        ranks = setting.ranks if sharding in ("fsdp", "zero3") else 1
        element = 2 if half and sharding.startswith("zero") else setting.bytes_per_weight
        packed = shape.linear if setting.quantized else 0
        weights = element * (shape.parameters - packed) + (PACKED_BYTES + SCALE_BYTES) * packed
        parts["weights"] += setting.models * weights / ranks
    elif setting.bytes_per_weight == 2 and not sharding.startswith("zero"):
        parts = {part: size / 2 for part, size in parts.items()}  # all bfloat16
    if setting.offload:
        parts["optimizer"] = 0
        parts["weights"] *= sharding != "zero3"
    return parts


def frozen_models(shape: Shape, setting: Setting) -> dict[str, float]:
    """The reference, which with LoRA is the policy without adapters, and the teachers."""
    has_copy = setting.reference and setting.adapters is None
    teachers = (*setting.teachers, shape) if setting.average else setting.teachers
    return {
        "reference": frozen(shape, setting) if has_copy else 0,
        "teacher": sum(frozen(teacher, setting) for teacher in teachers),
    }


def frozen(shape: Shape, setting: Setting) -> float:
    """Bytes of a frozen model, in the precision of the policy's forward pass."""
    if setting.compute_dtype == "autocast":  # embeddings and norms stay float32
        halved = shape.linear + (0 if shape.tied else shape.head)
        return 2 * halved + 4 * (shape.parameters - halved)
    ranks = setting.ranks if setting.sharding in ("fsdp", "zero3") else 1
    return setting.linear_bytes * shape.parameters / ranks


def host_average(shape: Shape, setting: Setting) -> float:
    """Most bytes of rank 0's host memory for the float32 average of a teacher in half precision."""
    is_half = setting.compute_dtype != "float32" or setting.bytes_per_weight == 2
    return 4 * shape.parameters if setting.average and is_half else 0


def idle_bytes(shape: Shape, setting: Setting) -> float:
    """Bytes that stay allocated between updates.

    Gradients are freed after each update unless they are in communication buffers.
    """
    parts = module_states(shape, setting) | frozen_models(shape, setting)
    if setting.ranks == 1 or setting.sharding not in ("ddp", "zero2", "zero3"):
        del parts["gradients"]
    return sum(parts.values())


def offloaded_bytes(shape: Shape, setting: Setting) -> float:
    """The part of `idle_bytes` that `offload_trainer` moves: all but DDP's buckets and scales."""
    parts = module_states(shape, setting) | frozen_models(shape, setting)
    scales = setting.models * SCALE_BYTES * shape.linear if setting.quantized else 0
    return sum(parts.values()) - parts["gradients"] - scales


def planning(shape: Shape, setting: Setting, layers: Activations, tokens: int) -> float:
    """Bytes beyond `idle_bytes` for GVM's gradient norms: a pass without gradient, and tiles."""
    tiles = TILES * TILE[setting.device]
    copies = casts(shape, setting._replace(recompute=True))  # no backward pass keeps them
    return tokens * (layers.peak + 2 * 4 * shape.width) + copies + tiles


def state_bytes(shape: Shape) -> int:
    """Bytes of a response's recurrent and convolution states, in float32."""
    return 4 * shape.row_states


def cached_states(shape: Shape) -> float:
    """Peak bytes of a response's float32 states in engine=transformers, at any length.

    They are in memory twice while a prompt's are copied to its rows. A pass makes four copies of
    one layer's, and about half of the layers or more have states.
    """
    return (2 + 4 / (shape.layers / 2)) * state_bytes(shape)


def cached_token(shape: Shape, element: int) -> int:
    """Bytes of a token's keys and values in an engine's cache, over all layers."""
    return 2 * shape.layers * shape.keys * element


def paged_token(shape: Shape, element: int) -> int:
    """The same in vLLM's cache, over the layers that have keys and values."""
    return cached_token(shape._replace(layers=shape.layers - shape.state_layers), element)


def paged_response(shape: Shape, tokens: int, element: int) -> int:
    """Peak bytes of a response in vLLM's cache. With prefix caching, vLLM reserves two copies of
    its states (`MambaSpec.max_memory_usage_bytes`)."""
    return tokens * paged_token(shape, element) + 2 * state_bytes(shape)
