"""The forward passes of engine=transformers, which extend a batch of sequences (rows).

transformers' own cache and attention copy all keys and values at every token. The attention in this
module reads them in place. A model for which no cache works is decoded without one.
"""

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn
from torch.nn.functional import pad, scaled_dot_product_attention
from torch.nn.utils.rnn import pad_sequence
from transformers import (
    AttentionInterface,
    AttentionMaskInterface,
    PretrainedConfig,
    PreTrainedModel,
)
from transformers.masking_utils import sdpa_mask

from rlzoo.engines.transformers.cpu_attention import has_transposed_layout, summed_attention
from rlzoo.engines.transformers.kv_cache import (
    MIN_SPARE_COLUMNS,
    KVCache,
    KVLayer,
    RowSelection,
    TransposedKVLayer,
)
from rlzoo.engines.transformers.states import StateCache, has_states
from rlzoo.errors import UserError, is_out_of_memory
from rlzoo.models.attention import PACKED, SHARED_PROMPTS, sdpa, set_attention
from rlzoo.models.checks import ExpectedLogprobs, head_logprobs, probe_ids, rlzoo_logprobs
from rlzoo.models.cpu import LARGE_LAYER, has_avx2, is_wide, onednn_product, onednn_supports
from rlzoo.models.images import ImageBackbone, image_pass
from rlzoo.models.kernel_defaults import kernel_defaults
from rlzoo.models.loading import longest_sequence
from rlzoo.models.vocabulary import backbone_of
from rlzoo.types.images import Images
from rlzoo.utils.signatures import call_signature

log = logging.getLogger(__name__)

# The name under which `attention` is registered as a transformers `attn_implementation`.
ATTENTION = "rlzoo_decoding"
# rlzoo's `attention` function may replace these attention implementations, since it gives the same
# results.
REPLACED_ATTENTIONS = ("sdpa", PACKED, SHARED_PROMPTS)
# The batch's rows are grouped by length, with one attention call per group (a `RowBlock`). Lengths
# within a group may differ by 1/8 of the batch's padded length.
BLOCK_SHARE = 8
# Batch rows of similar length share one attention call. A length difference of up to this many
# tokens is always allowed, even if the sequences are short.
MIN_BLOCK_COLUMNS = 64
# Some models take their cache under one of these names instead of `past_key_values`.
CACHE_ARGUMENTS = ("cache", "cache_params")


class RowBlock(NamedTuple):
    """Consecutive batch rows that share one attention call.

    In all of these rows, the columns before `start` hold only padding.
    """

    first: int
    last: int  # the index after the block's last row
    start: int


def split_rows(starts: Sequence[int], width: int) -> list[RowBlock]:
    """Splits rows into blocks of similar length, so that attention skips most padding.

    Args:
        starts: for each row, the column of its first token.
        width: the number of columns of the batch.
    """
    blocks: list[RowBlock] = []
    max_range = max(MIN_BLOCK_COLUMNS, width // BLOCK_SHARE)
    low = high = first = 0
    for row, start in enumerate(starts):
        if row == first:
            low = high = start
        elif max(high, start) - min(low, start) > max_range:
            blocks.append(RowBlock(first, row, low))
            first = row
            low = start
            high = start
        low = min(low, start)
        high = max(high, start)
    return [*blocks, RowBlock(first, len(starts), low)]


def attention(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    scaling: float | None = None,
    row_blocks: Sequence[RowBlock] | None = None,
    **kwargs: Any,
) -> tuple[Tensor, None]:
    """An attention function for transformers models, with a fast path for decoding steps.

    The fast path applies if each row has one query token.

    In the fast path, the query heads that share a key-value head are treated as several queries of
    that head. So the keys and values need not be repeated for each query head.

    Args:
        query: [R, heads, Q, dim]. key, value: [R, groups, S, dim].
        attention_mask: [R, 1, Q, S] bool, True where a token is attended to.
        row_blocks: the result of `split_rows`. It is used only if Q is 1.
    """
    is_plain_step = query.shape[2] == 1 and kwargs.get("position_bias") is None
    if key.stride(3) != 1:
        if is_plain_step and has_transposed_layout(key, value):
            return summed_attention(query, key, value, attention_mask, scaling), None
        key = key.to(query.dtype).contiguous()
    if row_blocks is None or not is_plain_step:
        return sdpa(module, query, key, value, attention_mask, scaling=scaling, **kwargs), None
    rows, heads = query.shape[:2]
    # [rows, key-value heads, query heads per key-value head, head size]
    grouped = query.reshape(rows, key.shape[1], -1, query.shape[-1])
    outputs = [
        scaled_dot_product_attention(
            grouped[first:last],
            key[first:last, :, start:],
            value[first:last, :, start:],
            None if attention_mask is None else attention_mask[first:last, ..., start:],
            scale=scaling,
        )
        for first, last, start in row_blocks
    ]
    output = outputs[0] if len(outputs) == 1 else torch.cat(outputs)
    return output.reshape(rows, 1, heads, -1), None


def attention_mask_view(
    *,
    q_length: int,
    attention_mask: Tensor | None = None,
    local_size: int | None = None,
    use_vmap: bool = False,
    **kwargs: Any,
) -> Tensor | None:
    """Builds the attention mask for transformers.

    With one query token per row and full attention, it is a view of the [R, S] padding mask.
    """
    if q_length == 1 and attention_mask is not None and local_size is None and not use_vmap:
        return attention_mask[:, None, None]
    kwargs |= {"attention_mask": attention_mask, "local_size": local_size, "use_vmap": use_vmap}
    return sdpa_mask(q_length=q_length, **kwargs)


AttentionInterface.register(ATTENTION, attention)
AttentionMaskInterface.register(ATTENTION, attention_mask_view)


class CachedDecoder:
    """Decodes R sequences (rows) one token at a time, with a KV cache.

    Args:
        model: a model that has keys and values in each of its layers.
        pad_token_id: the token with which prompts are padded on the left.
    """

    kv_layer = KVLayer
    # Whether the `read` method can append tokens to a finished sequence, which is needed for the
    # next turn of a conversation.
    can_read = True
    # [R] each row's next position id minus the row's length. It is set only for prompts with
    # images, whose position ids may differ from the token count.
    shifts: Tensor | None = None
    max_columns: int | None = None

    def __init__(self, model: PreTrainedModel, pad_token_id: int) -> None:
        self.pad_token_id = pad_token_id
        self.model = model
        self.backbone = backbone_of(model)
        self.device = next(model.parameters()).device
        parameters = call_signature(self.backbone.forward).parameters
        takes_any = any(p.kind == p.VAR_KEYWORD for p in parameters.values())
        self.takes_positions = takes_any or "position_ids" in parameters
        self.uses_blocks = model.config._attn_implementation == ATTENTION
        # A model's own attention may take no more cache columns than its context has positions.
        self.max_columns = None if self.uses_blocks else longest_sequence(model.config)
        names = [name for name in CACHE_ARGUMENTS if name in parameters]
        self.cache_argument = names[0] if names else "past_key_values"
        self.cache = self._new_cache(model.config)

    def _new_cache(self, config: PretrainedConfig) -> KVCache:
        num_layers = config.get_text_config().num_hidden_layers
        return KVCache([self.kv_layer() for _ in range(num_layers)])

    def prefill(
        self, prompts: Sequence[Sequence[int]], images: Sequence[Images | None] = ()
    ) -> Tensor:
        """Starts one row per prompt, and returns the rows' last hidden states, [R, D]."""
        width = max(map(len, prompts))
        ids = torch.full((len(prompts), width), self.pad_token_id)
        mask = torch.zeros(len(prompts), width, dtype=torch.bool)
        for row, prompt in enumerate(prompts):
            ids[row, width - len(prompt) :] = torch.tensor(prompt)
            mask[row, width - len(prompt) :] = True
        mask = mask.to(self.device)  # [R, S]
        # [R] the number of tokens in each row. It is also the position id of the row's next token,
        # unless the prompt has images; see `shifts`.
        self.lengths = mask.sum(-1)
        # [R] the index of the KV cache column after each row's last token.
        self.ends = torch.full_like(self.lengths, width)
        positions = (mask.cumsum(-1) - 1).clamp(min=0)
        ids = ids.to(self.device)
        backbone = image_pass(self.model, ids, images)
        hidden = self._hidden(ids, mask, positions, backbone=backbone)
        self.shifts = None if backbone is None else backbone.shifts
        return hidden[:, -1]

    def join(self, *parts: tuple[Self, Tensor], spare: int = 0) -> None:
        """Replaces this decoder's rows with selected rows of several decoders.

        Args:
            parts: pairs of a decoder and the indices of the rows to take from it. Indices may
                repeat. The first decoder may be this one.
            spare: the minimum number of further tokens for which each row must have room.
        """
        parts = tuple((decoder, rows) for decoder, rows in parts if len(rows))
        self.cache.join([(decoder.cache, decoder._select(rows)) for decoder, rows in parts], spare)
        if any(decoder.shifts is not None for decoder, _ in parts):
            shifts = [
                torch.zeros_like(rows) if decoder.shifts is None else decoder.shifts[rows]
                for decoder, rows in parts
            ]
            self.shifts = torch.cat(shifts)
        else:
            self.shifts = None
        self.lengths = torch.cat([decoder.lengths[rows] for decoder, rows in parts])
        width = self.cache.length
        self.ends = torch.full_like(self.lengths, width)
        # [R] the index of the KV cache column that holds each row's first token.
        starts = width - self.lengths
        columns = torch.arange(self.cache.capacity, device=self.device)
        # The mask is already True in the spare columns that future tokens will fill.
        self.mask = columns >= starts[:, None]
        self.blocks = split_rows(starts.tolist(), width)

    def _select(self, rows: Tensor) -> RowSelection:
        ends = self.ends[rows]
        columns = int(self.lengths[rows].max())
        all_end_last = bool((ends == self.cache.length).all())
        return RowSelection(rows, columns, None if all_end_last else ends)

    def step(self, tokens: Tensor, active: Tensor) -> Tensor:
        """Appends `tokens`, [R], one to each row, and returns the new hidden states, [R, D].

        Args:
            active: [R] bool. Inactive rows do not grow, and their hidden states are meaningless.
        """
        if self.cache.length in (self.cache.capacity, self.max_columns):
            self.join((self, torch.arange(len(tokens), device=self.device)))
        mask = self.mask[:, : self.cache.length + 1]
        blocks = {"row_blocks": self.blocks} if self.uses_blocks else {}
        hidden = self._hidden(tokens[:, None], mask, self.lengths[:, None], **blocks)
        self.lengths = self.lengths + active
        self.ends = torch.where(active, self.cache.length, self.ends)
        return hidden[:, -1]

    def read(self, tokens: Sequence[Sequence[int]]) -> Tensor:
        """Appends several tokens to each row, and returns the last hidden states, [R, D].

        Call it once, after a `join` that left room for the tokens.
        """
        start = self.cache.length
        lengths = torch.tensor([*map(len, tokens)], device=self.device)
        ids = pad_sequence([torch.tensor(row) for row in tokens], True, self.pad_token_id)
        columns = torch.arange(ids.shape[1], device=self.device)
        mask = torch.cat([self.mask[:, :start], columns < lengths[:, None]], dim=1)
        # Padding tokens reuse the position id of the row's last token, since higher ids might
        # exceed the model's context length.
        positions = self.lengths[:, None] + columns.minimum(lengths[:, None] - 1)
        hidden = self._hidden(ids.to(self.device), mask, positions)
        self.lengths = self.lengths + lengths
        self.ends = start + lengths
        return hidden[torch.arange(len(tokens), device=self.device), lengths - 1]

    def _hidden(self, ids: Tensor, mask: Tensor, positions: Tensor, **kwargs: Any) -> Tensor:
        """Runs the backbone on the new tokens; returns hidden states, [rows, new tokens, dim].

        A keyword argument `backbone` replaces the model's own backbone.
        """
        backbone: nn.Module | ImageBackbone = kwargs.pop("backbone", None) or self.backbone
        if self.shifts is not None:
            positions = positions + self.shifts[:, None]
        if self.takes_positions:
            kwargs["position_ids"] = positions
        kwargs[self.cache_argument] = self.cache
        with kernel_defaults():
            output = backbone(input_ids=ids, attention_mask=mask, use_cache=True, **kwargs)
        self.cache.length += ids.shape[1]
        hidden: Tensor = output.last_hidden_state
        return hidden


class CpuDecoder(CachedDecoder):
    """A decoder whose KV cache is laid out for `summed_attention`, the fast CPU attention."""

    kv_layer = TransposedKVLayer


class StateDecoder(CachedDecoder):
    """A decoder for models whose layers have a recurrent or convolution state.

    A decoding step also changes the states of rows that have finished. So a finished row cannot be
    continued, and the next turn of a conversation is processed as a new prompt.
    """

    can_read = False

    def _new_cache(self, config: PretrainedConfig) -> KVCache:
        return StateCache(config)

    def _hidden(self, ids: Tensor, mask: Tensor, positions: Tensor, **kwargs: Any) -> Tensor:
        # A model without attention layers expects a mask for the new tokens only.
        if not self.cache.kv_layers:
            mask = mask[:, -ids.shape[1] :]
        return super()._hidden(ids, mask, positions, **kwargs)


class RecomputingDecoder(CachedDecoder):
    """A decoder without a cache, which runs the full sequences again for every token.

    It is slow, but correct for any causal model.
    """

    def __init__(self, model: PreTrainedModel, pad_token_id: int) -> None:
        self.pad_token_id = pad_token_id
        self.backbone = backbone_of(model)
        self.device = next(model.parameters()).device

    def prefill(
        self, prompts: Sequence[Sequence[int]], images: Sequence[Images | None] = ()
    ) -> Tensor:
        if any(images):
            raise UserError(
                "engine=transformers cannot use a KV cache with this model, so it does not support"
                " images. Set engine=vllm."
            )
        lengths = [len(prompt) for prompt in prompts]
        ids = torch.full((len(prompts), max(lengths)), self.pad_token_id)
        for row, prompt in enumerate(prompts):
            ids[row, : len(prompt)] = torch.tensor(prompt)
        self.ids = ids.to(self.device)
        self.lengths = torch.tensor(lengths, device=self.device)
        return self._last_hidden()

    def join(self, *parts: tuple[Self, Tensor], spare: int = 0) -> None:
        parts = tuple((decoder, rows) for decoder, rows in parts if len(rows))
        self.lengths = torch.cat([decoder.lengths[rows] for decoder, rows in parts])
        width = int(self.lengths.max()) + spare
        self.ids = torch.cat([self._padded(d.ids[rows, :width], width) for d, rows in parts])

    def step(self, tokens: Tensor, active: Tensor) -> Tensor:
        width = int(self.lengths.max()) + 1
        if width > self.ids.shape[1]:
            self.ids = self._padded(self.ids, width + MIN_SPARE_COLUMNS)
        self.ids[torch.arange(len(tokens), device=self.device), self.lengths] = tokens
        self.lengths = self.lengths + active
        return self._last_hidden()

    def read(self, tokens: Sequence[Sequence[int]]) -> Tensor:
        for row, (start, new) in enumerate(zip(self.lengths.tolist(), tokens, strict=True)):
            self.ids[row, start : start + len(new)] = torch.tensor(new)
        self.lengths = self.lengths + torch.tensor([*map(len, tokens)], device=self.device)
        return self._last_hidden()

    def _padded(self, ids: Tensor, width: int) -> Tensor:
        return pad(ids, (0, width - ids.shape[1]), value=self.pad_token_id)

    def _last_hidden(self) -> Tensor:
        ids = self.ids[:, : int(self.lengths.max())]
        with kernel_defaults():
            output = self.backbone(input_ids=ids, use_cache=False)
        last = torch.arange(len(ids), device=self.device), self.lengths - 1
        hidden: Tensor = output.last_hidden_state[last]
        return hidden


def choose_decoder(model: PreTrainedModel, pad_token_id: int) -> type[CachedDecoder]:
    """Returns a decoder class that gives correct log-probs, with a cache if possible.

    It also sets the model's attention implementation to suit that decoder. `CpuDecoder` is chosen
    separately; see `takes_cpu_decoder`.
    """
    kind = StateDecoder if has_states(model.config) else CachedDecoder
    original = model.config._attn_implementation
    if original in REPLACED_ATTENTIONS and model._can_set_attn_implementation():
        set_attention(model, ATTENTION)
        if is_cache_correct(model, pad_token_id, kind):
            return kind
        set_attention(model, original)
    if is_cache_correct(model, pad_token_id, kind):
        return kind
    log.warning(
        "engine=transformers cannot use a KV cache with %s, so every token needs a full forward"
        " pass. engine=vllm is faster if it supports this model.",
        type(model).__name__,
    )
    return RecomputingDecoder


@torch.no_grad()
@kernel_defaults()
def cast_buffers_if_needed(model: PreTrainedModel) -> None:
    """Casts the buffers to the weights' dtype if the model's forward pass fails otherwise.

    XGLM's table of positions needs this, for example. Rotary frequencies are never cast.
    """
    buffers = [
        buffer
        for name, buffer in model.named_buffers()
        if buffer.is_floating_point() and buffer.dtype != model.dtype and "inv_freq" not in name
    ]
    if not buffers:
        return
    try:
        rlzoo_logprobs(model, probe_ids(model))
    except RuntimeError as error:
        # Running out of memory does not show that the buffers need a cast.
        if is_out_of_memory(error):
            raise
        log.info("Casting the buffers of %s to %s: %r", type(model).__name__, model.dtype, error)
        for buffer in buffers:
            buffer.data = buffer.data.to(model.dtype)


def takes_cpu_decoder(model: PreTrainedModel, pad_token_id: int) -> bool:
    """Returns whether `CpuDecoder` is the faster decoder and also gives correct results.

    `CpuDecoder` is tested in the model's current dtype.

    It is incorrect for model families that compute with the cached keys outside of attention.
    """
    is_faster = model.device.type == "cpu" and is_wide(model) and has_avx2()
    has_attention = model.config._attn_implementation == ATTENTION
    has_kernel = model.dtype in (torch.float32, torch.bfloat16)
    if not (is_faster and has_attention and has_kernel) or has_states(model.config):
        return False
    return is_cache_correct(model, pad_token_id, CpuDecoder)


@torch.no_grad()
@kernel_defaults()
def is_cache_correct(
    model: PreTrainedModel, pad_token_id: int, kind: type[CachedDecoder] = CachedDecoder
) -> bool:
    """Tests whether a decoder class gives the same log-probs as full forward passes.

    The test uses rows of different lengths, which it duplicates, drops and adds. If the decoder
    supports `read`, it also appends several tokens at once.
    """
    ids = probe_ids(model)
    width = ids.shape[1]
    if width < 4:
        return False
    starts = [width // 4, width - 2]  # the lengths of the two test prompts
    try:
        prompts = kind(model, pad_token_id)
        decoder = kind(model, pad_token_id)
        hidden = [*prompts.prefill([ids[0, :start].tolist() for start in starts])]
        positions = [start - 1 for start in starts]
        for parts in ([(prompts, [1, 0, 0])], [(decoder, [2, 0]), (prompts, [0])]):
            decoder.join(*((d, torch.tensor(rows, device=ids.device)) for d, rows in parts))
            lengths = decoder.lengths
            hidden += [*decoder.step(ids[0, lengths], torch.ones_like(lengths, dtype=torch.bool))]
            positions += lengths.tolist()
        if kind.can_read:
            decoder.join((decoder, torch.tensor([0, 2], device=ids.device)), spare=2)
            starts = decoder.lengths.tolist()
            replies = [ids[0, starts[0] :][:1].tolist(), ids[0, starts[1] :][:2].tolist()]
            hidden += [*decoder.read(replies)]
            positions += [starts[0], starts[1] + 1]
    except Exception as error:
        # Out-of-memory errors are raised again. Counting one as a failed test would make the whole
        # run decode without a KV cache.
        if is_out_of_memory(error):
            raise
        log.info("%s does not work for %s: %r", kind.__name__, type(model).__name__, error)
        return False
    expected = ExpectedLogprobs(model, lambda: rlzoo_logprobs(model, ids)[positions])
    mismatch = expected.mismatch(head_logprobs(model, torch.stack(hidden)))
    if mismatch is not None:
        log.info("%s does not work for %s: %s.", kind.__name__, type(model).__name__, mismatch)
    return mismatch is None


class PackedLinear(nn.Linear):
    """A linear layer whose weight is stored in the layout of oneDNN, a CPU kernel library."""

    packed_weight: Tensor

    def forward(self, x: Tensor) -> Tensor:
        return onednn_product(x, self.packed_weight, self.bias)


@contextmanager
def packed_weights(model: nn.Module) -> Iterator[None]:
    """Prepacks the weights of large CPU linear layers for oneDNN within this context.

    The weights must not change meanwhile. A plain layer packs its weights at every call. For 8 to
    128 rows, prepacking is twice as fast in float32, and 1.2 to 1.4 times as fast in bfloat16.
    """
    layers = [
        module
        for module in model.modules()
        if type(module) is nn.Linear
        and module.weight.numel() >= LARGE_LAYER
        and module.weight.is_cpu
        and onednn_supports(module.weight.dtype)
    ]
    try:
        for layer in layers:
            packed = torch.ops.mkldnn._reorder_linear_weight(layer.weight.detach())
            layer.__class__ = PackedLinear
            layer.packed_weight = packed
        yield
    finally:
        for layer in layers:
            layer.__class__ = nn.Linear
            vars(layer).pop("packed_weight", None)
