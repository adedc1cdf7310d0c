"""Estimates the memory of training on each rank, in bytes, from a model's configuration.

Weights, gradients, optimizer states and buffers follow from the sizes of the model. Activations
depend on the code of its layers, so `rlzoo.memory.activations` measures them.

A float32 element has 4 bytes, a bfloat16 element 2. `ComputeDtype` is one of:

- `float32`: `32-true`;
- `autocast`: `bf16-mixed` without DeepSpeed or FSDP. Weights, residual stream and norms are
  float32, linear layers and attention bfloat16;
- `half`: `bf16-true`, and `bf16-mixed` under DeepSpeed and FSDP. Everything except sums is
  bfloat16.

`rlzoo bench peak` compares the estimates with measured tensors. `rlzoo bench memory` does so for
the estimates of `states` on several ranks.
"""

import math
import re
from typing import Literal, NamedTuple

from torch import nn
from transformers import PretrainedConfig, PreTrainedModel
from transformers.pytorch_utils import Conv1D

from rlzoo.engines.transformers.states import (
    num_layers_without_keys,
    num_state_parts,
    state_elements,
)
from rlzoo.models.routers import NUM_CHOSEN
from rlzoo.models.vocabulary import MAX_STORED_LOGITS, TILE_ELEMENTS
from rlzoo.types import NormOf

ComputeDtype = Literal["float32", "autocast", "half"]
# How the trainer is sharded over the ranks. Any strategy that does not shard, such as a single
# device, counts as "ddp".
Sharding = Literal["ddp", "fsdp", "zero1", "zero2", "zero3"]
PARTS = ("weights", "gradients", "optimizer")
# The number of elements that DeepSpeed exchanges at once by default.
BUCKET = 500_000_000
# ZeRO-3 splits a rank's shards into flat buffers of about this many elements (`sub_group_size`).
SUB_GROUP = 1_000_000_000
# The bytes of one tile of logits, by device type. A tile is the chunk of logits that is computed at
# once.
TILE = {device: 4 * n for device, n in TILE_ELEMENTS.items()}
PACKED_BYTES = 0.5  # bytes of a 4-bit weight
# The bytes per 4-bit weight for scales: one float32 for each block of 64 weights.
SCALE_BYTES = 4 / 64
# Matches the name of a tensor that stacks the weights of all experts.
EXPERTS = re.compile("experts|moe")
# This many tile-sized tensors exist at once: logits, probabilities, their gradient, and a
# temporary. A tile is one chunk of the logits.
TILES = 4
# This many tiles (chunks of logits) exist at once in the backward pass of the Jensen-Shannon
# divergence.
DIVERGENCE_TILES = 10


class Shape(NamedTuple):
    """The dimensions and parameter counts of a causal language model, in elements."""

    parameters: int
    # The number of parameters in all linear layers except the output head. Autocast casts these
    # parameters.
    linear: int
    largest: int  # parameters of the largest tensor
    layers: int
    width: int  # hidden size of the residual stream
    # number of attention heads times the head size
    queries: int
    keys: int  # key-value heads times head size
    heads: int
    # The hidden width of the MLP. In an MoE model, it is the summed width of the experts that one
    # token uses.
    inner: int
    vocabulary: int
    tied: bool = True  # whether the head shares the embedding's weight
    # The number of elements in one sequence's recurrent and convolution states, summed over all
    # layers.
    row_states: int = 0
    # number of layers that have no KV cache
    state_layers: int = 0
    # The recurrent layers split into this many equal parts. 0 sets no limit.
    state_parts: int = 0
    experts: int = 0  # parameters of the routed experts of a mixture of experts
    expert_share: float = 1.0  # share of the routed experts that a token uses

    @property
    def active(self) -> float:
        """The number of parameters that one token uses."""
        return self.used_by(1)

    def used_by(self, tokens: float) -> float:
        """Returns the expected number of parameters that a batch of `tokens` tokens uses.

        Each token is assumed to choose its experts at random.
        """
        return self.parameters - self.experts * math.pow(1 - self.expert_share, tokens)

    @property
    def key_heads(self) -> int:
        """The number of key-value heads."""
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
    bytes_per_weight: int = 4  # bytes per weight of the loaded model
    recompute: bool = False  # whether gradient checkpointing is on
    # The number of LoRA parameters. None means that all weights are trained.
    adapters: int | None = None
    critic: bool = False  # whether PPO trains a critic with its own backbone
    # Whether the algorithm needs a reference model. That is a frozen copy of the policy, except
    # with LoRA, where it is the policy with its initial adapters.
    reference: bool = False
    # the sizes of the teachers, which are frozen models besides the reference
    teachers: tuple[Shape, ...] = ()
    offload: bool = False  # whether ZeRO keeps its states in host memory
    fused: bool = True  # whether the optimizer is fused, and so makes no temporaries
    moments: int = 8  # bytes per parameter of the optimizer's state; 8 for AdamW
    device: Literal["cpu", "cuda"] = "cuda"
    # whether the frozen linear layers are quantized to 4 bits
    quantized: bool = False
    # Whether the run keeps a frozen model whose weights are a moving average of the policy's.
    average: bool = False
    # Whether the loss compares the whole next-token distributions of policy and teacher.
    distributions: bool = False
    mask_size: int = 0  # see `Generation`
    nodes: int = 1  # number of machines that the ranks are on
    is_mixed: bool = False  # whether the precision is `bf16-mixed`
    # The elements of DeepSpeed's buffer for gradients. None means its default, `BUCKET`.
    bucket: int | None = None
    frozen_parameters: int = 0  # parameters of the policy that are frozen even without LoRA
    keeps_gradients: bool = False  # see `Traits`

    @property
    def models(self) -> int:
        """The number of trained models that have the policy's size."""
        return 2 if self.critic else 1

    @property
    def linear_bytes(self) -> int:
        """The bytes per element in the matrix products of linear layers."""
        return 4 if self.compute_dtype == "float32" else 2


class Activations(NamedTuple):
    """The activation memory of a pass through a model's layers, in bytes per token."""

    stored: float  # bytes per token still allocated after the forward pass
    # The peak bytes per token during the forward and backward pass.
    peak: float
    # False if the model itself was not measured, and a Llama of the same dimensions was measured
    # instead.
    is_measured: bool = True


def shape_of(config: PretrainedConfig, model: PreTrainedModel) -> Shape:
    """Reads a model's dimensions from its config, and counts its parameters.

    The model may be on the meta device. Defaults for missing keys: heads of 128 elements, and an
    MLP of four times the width.
    """
    text = config.get_text_config()
    # In some models, such as Gemma 4, the heads differ by layer. The first layer stands for all.
    if getattr(text, "is_heterogeneous", False):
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
    chosen = read(*NUM_CHOSEN, default=0)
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
        state_parts=num_state_parts(config),
        experts=sum(weight.numel() for weight in routed),
        expert_share=min(1.0, chosen / len(routed[0])) if routed and chosen else 1.0,
    )


def trained_parameters(shape: Shape, setting: Setting) -> int:
    """Counts the policy's parameters that have gradients and optimizer states."""
    if setting.adapters is not None:
        return setting.adapters
    return shape.parameters - setting.frozen_parameters


def master_weight_size(sharding: Sharding, half: bool, offload: bool) -> int:
    """Returns the bytes per parameter of DeepSpeed's float32 copy of the weights.

    ZeRO-3 updates float32 weights in place, unless it offloads the optimizer. This holds for
    DeepSpeed 0.20; version 0.19 copies them.
    """
    updates_in_place = sharding == "zero3" and not half and not offload
    return 4 if sharding.startswith("zero") and not updates_in_place else 0


def states(
    sharding: Sharding,
    parameters: int,
    ranks: int,
    half: bool,
    moments: int = 8,
    offload: bool = False,
) -> dict[str, float]:
    """Returns a rank's bytes of weights, gradients and optimizer states, by name.

    The formulas follow arXiv:1910.02054 section 3.1, and docs/scale.md has the table. DeepSpeed's
    float32 copy of the weights counts as optimizer state. For zero1 the paper counts all gradients,
    which is true during the backward pass; the optimizer step only needs a rank's shard.
    """
    local = {part: parameters / ranks for part in PARTS}  # parameters on this rank
    if sharding == "ddp":
        local = dict.fromkeys(PARTS, float(parameters))
    elif sharding in ("zero1", "zero2"):
        local["weights"] = parameters
    element = 2 if half and sharding.startswith("zero") else 4
    gradient = element if sharding == "zero1" else 4
    optimizer = moments + master_weight_size(sharding, half, offload)
    sizes = {"weights": element, "gradients": gradient, "optimizer": optimizer}
    return {part: local[part] * sizes[part] for part in PARTS}


def head(shape: Shape, setting: Setting, layers: Activations, tokens: int) -> float:
    """Returns the bytes that the output head needs to compute a microbatch's log-probs.

    These are the tiles of logits, the hidden states with their float32 gradient, and the new
    gradient of the head. If the head trains and there are few logits, all logits are also stored.
    The stored logits are freed before the layers' backward pass, so only their excess over that
    pass's memory counts.
    """
    hidden = tokens * shape.width * (4 + setting.linear_bytes)
    weight = 2 if setting.compute_dtype == "half" else 4
    gradient = 0 if setting.adapters is not None else weight * shape.head
    logits = tokens * shape.vocabulary
    is_stored = logits <= MAX_STORED_LOGITS and setting.adapters is None
    excess = max(0.0, 4.0 * logits * is_stored - tokens * (layers.peak - layers.stored))
    return TILES * TILE[setting.device] + hidden + gradient + excess


def restricted_head(shape: Shape, setting: Setting, tokens: int) -> float:
    """Returns an upper bound on the extra bytes for log-probs under top-p or top-k.

    They hold a copy of the head's rows that occur in a sampling mask, and the float32 sum of its
    gradients. Under autocast, the copy and each gradient also exist in half precision.
    """
    elements = min(shape.vocabulary, tokens * setting.mask_size) * shape.width
    weight = 2 if setting.compute_dtype == "half" else setting.bytes_per_weight
    cast = 2 if setting.compute_dtype == "autocast" else 0
    gradient = 0 if setting.adapters is not None else 4 + cast
    return elements * (weight + cast + gradient)


def divergence(shape: Shape, setting: Setting, tokens: int) -> float:
    """Returns the extra bytes needed to compute a divergence between policy and teacher.

    They come on top of the bytes for the log-probs, which `head` returns. They hold further tiles,
    the hidden states of both models, the float32 sum of the head's gradients, and the heads that
    are gathered or cast as a whole.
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
    """Returns the bytes of the buffers for communication between ranks in the backward pass.

    Under DDP, the gradients of an update's earlier microbatches accumulate outside of the buckets
    until the last microbatch adds them, so they take memory twice. FSDP gathers two layers, or
    embedding and head, and reduces a layer's gradient in float32. ZeRO-3 gathers up to 1e9
    elements. DeepSpeed allocates its whole bucket for gradients even for a smaller model; only on a
    CPU does the unused part take no memory.
    """
    if setting.ranks == 1:
        return 0
    if setting.sharding == "ddp":
        if setting.adapters is not None:
            return 4 * setting.adapters
        return setting.bytes_per_weight * trained_parameters(shape, setting)
    element = setting.linear_bytes
    if setting.sharding == "fsdp":
        return element * (2 * shape.layer + 2 * shape.head) + 4 * shape.layer
    gathered = BUCKET
    if setting.sharding == "zero3":
        # The stacked experts of a layer are gathered as a whole, and so is their gradient.
        gathered = 2 * max(BUCKET, shape.experts // shape.layers)
    bucket = setting.bucket or BUCKET
    if setting.device == "cpu":
        bucket = min(bucket, shape.parameters)
    return element * (bucket + min(gathered, shape.parameters))


def training(shape: Shape, setting: Setting, layers: Activations, tokens: int) -> dict[str, float]:
    """Returns the peak bytes of an optimizer step, split into weights, activations and so on.

    The step has several microbatches of `tokens` tokens each.
    """
    parts = module_states(shape, setting) | frozen_models(shape, setting)
    parts["casts"] = setting.models * casts(shape, setting)
    parts["exchange"] = setting.models * exchange(shape, setting)
    parts["activations"] = tokens * (layers.peak + (setting.models - 1) * layers.stored)
    parts["logits"] = head(shape, setting, layers, tokens)
    if setting.mask_size:
        parts["logits"] += restricted_head(shape, setting, tokens)
    if setting.distributions:
        parts["logits"] += divergence(shape, setting, tokens)
    half = setting.compute_dtype != "float32"
    per_parameter = setting.moments + master_weight_size(setting.sharding, half, setting.offload)
    if not setting.fused and per_parameter:
        parts["step"] = 4 * parts["optimizer"] / per_parameter
    if setting.sharding == "zero1" and half:
        parts["gradients"] = setting.models * 2 * trained_parameters(shape, setting)
    return parts


def casts(shape: Shape, setting: Setting) -> float:
    """Returns the bytes of autocast's bfloat16 copies of the weights of linear layers.

    Lightning turns autocast's cache off, so a copy lives for one call and its backward pass. With
    gradient checkpointing, only one layer's copies exist at once. 4-bit weights are dequantized for
    each call, in any precision.
    """
    if setting.quantized:
        return (setting.bytes_per_weight + setting.linear_bytes) * shape.width * shape.inner
    has_adapters = setting.adapters is not None
    if setting.compute_dtype != "autocast" or (has_adapters and setting.bytes_per_weight == 2):
        return 0
    return 2 * shape.linear / (shape.layers if setting.recompute else 1)


def all_states(shape: Shape, setting: Setting) -> dict[str, float]:
    """Returns a rank's bytes of the trained module's weights, gradients and optimizer states.

    Frozen weights and offloaded states are included.
    """
    half = setting.compute_dtype != "float32"
    sharding = setting.sharding
    trained = setting.models * trained_parameters(shape, setting)
    parts = states(sharding, trained, setting.ranks, half, setting.moments, setting.offload)
    has_adapters = setting.adapters is not None
    if not has_adapters and setting.bytes_per_weight == 2 and not sharding.startswith("zero"):
        # With bfloat16 weights, the gradients and optimizer states are bfloat16 too.
        parts = {part: size / 2 for part, size in parts.items()}
    if untrained := shape.parameters if has_adapters else setting.frozen_parameters:
        ranks = setting.ranks if sharding in ("fsdp", "zero3") else 1
        element = 2 if half and sharding.startswith("zero") else setting.bytes_per_weight
        packed = shape.linear if setting.quantized else 0
        weights = element * (untrained - packed) + (PACKED_BYTES + SCALE_BYTES) * packed
        parts["weights"] += setting.models * weights / ranks
    return parts


def module_states(shape: Shape, setting: Setting) -> dict[str, float]:
    """Returns the part of `all_states` that stays on the rank's device."""
    parts = all_states(shape, setting)
    if setting.offload:
        parts["optimizer"] = 0
        if setting.sharding == "zero3":
            parts["weights"] = 0
        # Stages 2 and 3 accumulate their shards of the gradients beside the optimizer's states.
        if setting.sharding != "zero1":
            parts["gradients"] = 0
    return parts


def frozen_models(shape: Shape, setting: Setting) -> dict[str, float]:
    """Returns the bytes of the reference model and of the teachers.

    With LoRA the reference takes none, because it is the policy with its initial adapters.
    """
    has_copy = setting.reference and setting.adapters is None
    teachers = (*setting.teachers, shape) if setting.average else setting.teachers
    return {
        "reference": frozen(shape, setting) if has_copy else 0,
        "teacher": sum(frozen(teacher, setting) for teacher in teachers),
    }


def frozen(shape: Shape, setting: Setting) -> float:
    """Returns the bytes of a frozen model, in the precision of the policy's forward pass."""
    # Under autocast, embeddings and norms stay float32.
    if setting.compute_dtype == "autocast":
        halved = shape.linear + (0 if shape.tied else shape.head)
        return 2 * halved + 4 * (shape.parameters - halved)
    ranks = setting.ranks if setting.sharding in ("fsdp", "zero3") else 1
    return setting.linear_bytes * shape.parameters / ranks


def host_average(shape: Shape, setting: Setting) -> float:
    """Returns an upper bound on the host bytes of a teacher's float32 moving average.

    Rank 0 keeps that average if the teacher's weights are in half precision.
    """
    is_half = setting.compute_dtype != "float32" or setting.bytes_per_weight == 2
    return 4 * shape.parameters if setting.average and is_half else 0


def idle_bytes(shape: Shape, setting: Setting) -> float:
    """Returns the bytes that stay allocated between updates.

    Gradients are freed after each update unless they are in communication buffers.
    """
    parts = module_states(shape, setting) | frozen_models(shape, setting)
    if not keeps_gradients(setting):
        del parts["gradients"]
    return sum(parts.values())


def keeps_gradients(setting: Setting) -> bool:
    """Returns whether buffers for gradients may stay allocated while the engine generates."""
    has_buffers = setting.ranks > 1 and setting.sharding in ("ddp", "zero2", "zero3")
    return has_buffers or setting.keeps_gradients


def offloaded_bytes(shape: Shape, setting: Setting) -> float:
    """Returns the bytes that `offload_trainer` moves to host memory between updates.

    They are a part of `idle_bytes`. DDP's gradient buckets and the scales of 4-bit weights stay on
    the GPU. Under FSDP and ZeRO, all models stay.
    """
    parts = module_states(shape, setting) | frozen_models(shape, setting)
    if setting.sharding != "ddp":
        return parts["optimizer"] + (parts["gradients"] if keeps_gradients(setting) else 0)
    scales = setting.models * SCALE_BYTES * shape.linear if setting.quantized else 0
    return sum(parts.values()) - parts["gradients"] - scales


def saved_weights(shape: Shape, setting: Setting, copies_ties: bool) -> float:
    """Returns the bytes of one whole copy of the weights that a checkpoint holds.

    They include the frozen weights of a LoRA run, but no reference model or teacher.

    Args:
        copies_ties: whether a tied output head is copied separately from the embedding.
    """
    heads = int(shape.tied and copies_ties)
    if setting.critic and not shape.tied:
        heads -= 1  # The critic has no output head.
    num_shards = setting.ranks if setting.sharding in ("fsdp", "zero3") else 1
    weights = num_shards * all_states(shape, setting)["weights"]
    return weights + heads * shape.head * setting.bytes_per_weight


def saved_optimizer(shape: Shape, setting: Setting) -> float:
    """Returns the bytes of the optimizer's states in a checkpoint, summed over all ranks."""
    # ZeRO always saves the float32 weights with them, as if the optimizer were offloaded.
    size = setting.ranks * all_states(shape, setting._replace(offload=True))["optimizer"]
    if setting.critic and not shape.tied and setting.adapters is None:
        # The critic has no output head.
        size -= shape.head * setting.moments * setting.bytes_per_weight / 4
    return size


def zero_frozen_weights(shape: Shape, setting: Setting) -> float:
    """Returns the bytes of the trained models' frozen weights under ZeRO, in all shards."""
    untrained = shape.parameters if setting.adapters is not None else setting.frozen_parameters
    return setting.models * setting.linear_bytes * untrained


def zero_checkpoint(shape: Shape, setting: Setting) -> float:
    """Returns the host bytes of the first machine's ranks while DeepSpeed saves a checkpoint.

    A rank first writes the model, and then its shards of the optimizer. `torch.save` copies one
    storage at a time to the host, but ZeRO's storages are flat buffers of many parameters. Stages 2
    and 3 also copy all frozen weights of each rank at once, even on ranks that do not write them.
    """
    trained = trained_parameters(shape, setting)
    frozen_weights = zero_frozen_weights(shape, setting)
    shard = trained / setting.ranks
    if setting.sharding == "zero3":
        shard = min(shard, SUB_GROUP)
        copied = 0 if setting.offload else frozen_weights / setting.ranks
        flat_weights = 0
    else:
        copied = frozen_weights if setting.sharding == "zero2" else 0
        flat_weights = setting.linear_bytes * trained  # Only rank 0 writes them.
    optimizer = 0 if setting.offload else 4 * shard
    other_ranks = setting.ranks // setting.nodes - 1
    return max(copied + flat_weights, optimizer) + other_ranks * max(copied, optimizer)


def planning(shape: Shape, setting: Setting, layers: Activations, tokens: int) -> float:
    """Returns the extra bytes needed to compute gradient norms for the GVM sampler.

    They come on top of `idle_bytes`. Norms at the output head need a forward pass without
    gradients, and tiles of logits.
    """
    tiles = TILES * TILE[setting.device]
    # This pass has no backward, so only one layer's bfloat16 weight copies exist at a time. The
    # same holds with gradient checkpointing, so `recompute=True` gives the right size.
    copies = casts(shape, setting._replace(recompute=True))
    return tokens * (layers.peak + 2 * 4 * shape.width) + copies + tiles


def backward_norms(
    shape: Shape, setting: Setting, layers: Activations, tokens: int, norm_of: NormOf
) -> float:
    """Returns the extra bytes for the gradient norm of one sequence, from a backward pass.

    They come on top of `idle_bytes`, and include the gradient of the parameters in `norm_of`.
    """
    trained = trained_parameters(shape, setting)
    # The head's gradient is counted by `head`.
    parameters = {"full": trained, "last_layer": trained / shape.layers, "embed_tokens": shape.head}
    element = 2 if setting.compute_dtype == "half" else setting.bytes_per_weight
    gradient = element * parameters.get(norm_of, 0)
    logits = head(shape, setting, layers, tokens)
    return tokens * layers.peak + casts(shape, setting) + logits + gradient


def state_bytes(shape: Shape) -> int:
    """Returns the bytes of a response's recurrent and convolution states, in float32."""
    return 4 * shape.row_states


def cached_states(shape: Shape) -> float:
    """Returns the peak bytes of a response's recurrent states in engine=transformers.

    The states are float32, and their size does not depend on the length. They are in memory twice
    while a prompt's states are copied to its responses. A pass makes four copies of one layer's
    states, and about half of the layers or more have states.
    """
    return (2 + 4 / (shape.layers / 2)) * state_bytes(shape)


def cached_token(shape: Shape, element: int) -> int:
    """Returns the bytes of a token's keys and values in an engine's cache, over all layers."""
    return 2 * shape.layers * shape.keys * element


def paged_token(shape: Shape, element: int) -> int:
    """Returns the bytes of a token in vLLM's cache, over the layers with keys and values."""
    return cached_token(shape._replace(layers=shape.layers - shape.state_layers), element)


def paged_response(shape: Shape, tokens: int, element: int) -> int:
    """Returns the peak bytes of a response in vLLM's cache.

    With prefix caching, vLLM reserves two copies of a response's recurrent states
    (`MambaSpec.max_memory_usage_bytes`).
    """
    return tokens * paged_token(shape, element) + 2 * state_bytes(shape)
