"""Computes the log-probs of response tokens, skipping padding and computing logits in blocks.

Logits are computed in tiles, which are small blocks of the [tokens, V] matrix. The tiles are kept
for the backward pass only if that matrix has at most `MAX_STORED_LOGITS` entries.

All rows of a microbatch are packed into one sequence, with attention only within each row, if
`rlzoo.models.checks` found that the model family supports it. Rows with the same prompt share its
tokens if the family supports that too. Families that cannot be packed are padded. An episode of
several sequences is cut into one row per sequence. `rlzoo.models.fast_paths` switches off the
optimizations that give wrong results on a device.
"""

import math
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn.attention.varlen import varlen_attn
from torch.nn.functional import pad
from torch.utils.checkpoint import checkpoint
from transformers import (
    AttentionInterface,
    AttentionMaskInterface,
    PretrainedConfig,
    PreTrainedModel,
)
from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward
from transformers.masking_utils import sdpa_mask

from rlzoo.models.cpu_attention import block_attention
from rlzoo.models.gather import as_forward, run_as_forward
from rlzoo.models.images import ImageBackbone, image_pass
from rlzoo.models.vocabulary import (
    MAX_STORED_LOGITS,
    PLAIN,
    Head,
    HeadSettings,
    LogitTransform,
    TokenIndex,
    add_product,
    backbone_of,
    full_precision,
    hidden_gradient,
    logit_gradient,
    slices,
    softmax_of,
    square_blocks,
    tile_elements,
    transform_of,
)
from rlzoo.types import BatchRow, RolloutBatch, collate

# The value of `model.attention` that selects sequence packing. `packed_attention` is registered
# with transformers under the same name.
PACKED = "packed"
# A second registered name of `packed_attention`. Under this name, a prompt that several sequences
# have in common is computed only once.
SHARED_PROMPTS = "packed_shared_prompts"
# For rows with more queries than this, causal sdpa is faster than sdpa with a mask.
LONG_ROW = 1024
# `plain_scores` never limits a block to fewer tokens than this, because each block reads the output
# head's whole weight matrix.
PLAIN_BLOCK = 64
# The largest head size that PyTorch's flash attention kernel supports (flash_api.cpp).
LARGEST_FLASH_HEAD = 256
# Model families pass these arguments to any attention function. `packed_attention` can ignore them.
IGNORED = {
    "position_ids",
    "position_embeddings",
    "cache_position",
    "use_cache",
    "output_attentions",
    "is_causal",
    "output_hidden_states",
    "return_dict",
}


class TokenScores(NamedTuple):
    logprobs: Tensor  # [M] nats, float32; carries gradient if the hidden states do
    entropy: Tensor  # [M] nats, float32, at the sampling temperature


def token_scores(
    hidden: Tensor,
    head: nn.Module,
    tokens: Tensor,
    temperature: float,
    entropy_gradient: bool = False,
    transform: LogitTransform = PLAIN,
) -> TokenScores:
    """Returns the log-probs and entropies of M tokens, using a float32 softmax.

    Args:
        hidden: [M, D] last hidden states at the positions that predict the tokens.
        head: the output head, a linear layer. It is called as a module, so that its hooks run.
            See `use_tiles`.
        tokens: [M] int64.
        temperature: the sampling temperature; it divides the logits.
        entropy_gradient: whether the entropy carries gradient, for an entropy bonus.
        transform: turns the head's output into the model's logits.
    """

    def scored(hidden: Tensor, tokens: Tensor) -> tuple[Tensor, Tensor]:
        weights = Head.of(head, temperature, transform)
        if not getattr(head, "uses_tiles", True):
            return plain_scores(hidden, weights, tokens, entropy_gradient=entropy_gradient)
        scores: tuple[Tensor, Tensor] = Scored.apply(  # type: ignore[no-untyped-call]
            hidden, weights.weight, weights.bias, tokens, weights[2:], entropy_gradient
        )
        return scores

    return TokenScores(*as_forward(head, scored, hidden, tokens))


def use_tiles(head: nn.Module, enabled: bool) -> None:
    """Sets whether `token_scores` computes logits tile by tile (the default) or in plain PyTorch.

    The two implementations are `Scored` and `plain_scores`.
    """
    vars(head)["uses_tiles"] = enabled


def plain_scores(
    hidden: Tensor, head: Head, tokens: Tensor, entropy_gradient: bool
) -> tuple[Tensor, Tensor]:
    """Computes token log-probs and entropies with PyTorch's own softmax and autograd.

    The results are the same as those of `Scored`.

    It processes one block of tokens at a time, and the backward pass recomputes each block's
    logits.
    """

    def block_scores(states: Tensor, ids: Tensor) -> Tensor:
        logits = head.transform(head.output(states.to(head.dtype)).float())
        logprobs = (logits / head.temperature).log_softmax(-1)
        entropy = -(logprobs.exp() * logprobs).sum(-1)
        if not entropy_gradient:
            entropy = entropy.detach()
        return torch.stack([logprobs.gather(1, ids[:, None])[:, 0], entropy])

    block_size = max(PLAIN_BLOCK, tile_elements(hidden.device) // len(head.weight))
    # Without tokens, one empty block is scored, so that the result still has a gradient.
    blocks = slices(len(tokens), block_size) or [slice(0, 0)]
    scores = [checkpoint(block_scores, hidden[x], tokens[x], use_reentrant=False) for x in blocks]
    logprobs, entropy = torch.cat(scores, dim=1)
    return logprobs, entropy if entropy_gradient else entropy.detach()


class Scored(torch.autograd.Function):
    """Computes each token's log-prob and entropy, [M] float32, one tile of logits at a time.

    The backward pass recomputes each tile of logits, so the two passes take four matrix products in
    total, instead of the three that full logits need. The forward pass stores the tiles instead if
    there are at most `MAX_STORED_LOGITS` logits in total. With a frozen head (LoRA) and no entropy
    gradient, the gradient of each log-prob with respect to its hidden state does not depend on the
    loss. The forward pass then computes that gradient, which makes two products in total, as with
    full logits. Gradients are summed in float32, and the head's gradient is then rounded once to
    its weight's dtype.
    """

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        tokens: Tensor,
        settings: HeadSettings,
        entropy_gradient: bool,
    ) -> tuple[Tensor, Tensor]:
        head = Head(weight, bias, *settings)
        hidden_needs_grad, *head_needs_grad = ctx.needs_input_grad[:3]
        ctx.precomputed = hidden_needs_grad and not (any(head_needs_grad) or entropy_gradient)
        is_small = len(tokens) * len(weight) <= MAX_STORED_LOGITS
        ctx.tiles = [] if is_small and hidden_needs_grad and not ctx.precomputed else None
        with full_precision(hidden):
            if ctx.precomputed:
                softmax, gradient = hidden_gradient(hidden.to(head.dtype), head, tokens)
            else:
                softmax = softmax_of(hidden.to(head.dtype), head, tokens, tiles=ctx.tiles)
        log_norm = softmax.log_norm
        entropy = softmax.entropy
        if ctx.precomputed:
            ctx.save_for_backward(gradient)
        else:
            ctx.save_for_backward(hidden, weight, bias, tokens, log_norm, entropy)
        ctx.settings = settings
        ctx.entropy_gradient = entropy_gradient
        if not entropy_gradient:
            ctx.mark_non_differentiable(entropy)
        return softmax.token_logits - log_norm, entropy

    @staticmethod
    @once_differentiable
    def backward(
        ctx: Any, grad_logprobs: Tensor, grad_entropy: Tensor
    ) -> tuple[Tensor | None, ...]:
        if ctx.precomputed:
            (gradient,) = ctx.saved_tensors
            return grad_logprobs[:, None] * gradient, None, None, None, None, None
        hidden, weight, bias, tokens, log_norm, entropy = ctx.saved_tensors
        head = Head(weight, bias, *ctx.settings)
        blocks = square_blocks(tokens)
        states = hidden.to(head.dtype)
        tiles = iter(ctx.tiles or ())
        # This pass overwrites the stored tiles, so a second backward pass must recompute them.
        ctx.tiles = None
        grad_hidden = torch.zeros_like(hidden, dtype=torch.float32)
        grad_weight = torch.empty_like(weight) if ctx.needs_input_grad[1] else None
        grad_bias = None if bias is None else torch.zeros_like(bias, dtype=torch.float32)
        with full_precision(hidden):
            for columns, part in head.parts(blocks):
                weight_sum = torch.zeros_like(part.weight, dtype=torch.float32)
                for rows in blocks:
                    tile = next(tiles, None) or part.tile(states[rows])
                    index = TokenIndex.of(tokens[rows], columns)
                    arguments = [log_norm[rows], grad_logprobs[rows]]
                    if ctx.entropy_gradient:
                        arguments += [grad_entropy[rows], entropy[rows]]
                    gradient = logit_gradient(part, tile, index, *arguments)
                    if grad_bias is not None:
                        grad_bias[columns] += gradient.sum(0, dtype=torch.float32)
                    add_product(grad_hidden[rows], gradient, part.weight)
                    if grad_weight is not None:
                        add_product(weight_sum, gradient.T, states[rows])
                if grad_weight is not None:
                    grad_weight[columns] = weight_sum
        return grad_hidden, grad_weight, grad_bias, None, None, None


def packed_attention(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    scaling: float | None = None,
    dropout: float = 0.0,
    cu_seq_lens_q: Tensor | None = None,
    max_length_q: int | None = None,
    cu_seq_lens_k: Tensor | None = None,
    max_length_k: int | None = None,
    row_tokens: Tensor | None = None,
    **others: Any,
) -> tuple[Tensor, None]:
    """Computes causal attention within each packed row; calls sdpa if the rows are not packed.

    Args:
        query, key: [1, heads, tokens, head size]; the key may have fewer heads.
        value: [1, heads of key, tokens, value head size].
        cu_seq_lens_q: [B + 1] int32, the index of each row's first token, followed by the total
            number of tokens.
        max_length_q: tokens of the longest row.
        cu_seq_lens_k, max_length_k: the same for the keys, where a shared prompt counts in each of
            its rows. By default no prompts are shared.
        row_tokens: the indices of each row's tokens, including shared ones, row after row.

    Returns:
        [1, tokens, heads, value head size].

    Raises:
        ValueError: a bias or another argument that is not supported.
    """
    if cu_seq_lens_q is None or max_length_q is None:
        return sdpa(module, query, key, value, attention_mask, dropout, scaling, **others), None
    window = others.pop("sliding_window", None) or 0
    unsupported = [name for name, x in others.items() if x is not None and name not in IGNORED]
    if unsupported:
        raise ValueError(f"attention with {', '.join(unsupported)}")
    if row_tokens is not None:
        key = key.index_select(2, row_tokens)
        value = value.index_select(2, row_tokens)
    if cu_seq_lens_k is None or max_length_k is None:
        cu_seq_lens_k = cu_seq_lens_q
        max_length_k = max_length_q
    may_use_flash = getattr(module, "uses_flash_attention", True) and not dropout
    if may_use_flash and has_flash_attention(query, value):
        starts = (cu_seq_lens_q, cu_seq_lens_k)
        longest = (max_length_q, max_length_k)
        return flash_attention(query, key, value, scaling, window, starts, longest)
    lengths = [starts.diff().tolist() for starts in (cu_seq_lens_q, cu_seq_lens_k, cu_seq_lens_k)]
    may_use_blocks = getattr(module, "uses_block_attention", False) and not dropout
    if may_use_blocks and value.dtype == torch.bfloat16:
        return block_attention(query, key, value, scaling, window, (lengths[0], lengths[1]))
    parts = zip((query, key, value), lengths, strict=True)
    rows = zip(*(x.split(sizes, dim=2) for x, sizes in parts), strict=True)
    outputs = []
    for q, k, v in rows:
        # A sequence that reuses another sequence's prompt has fewer queries than keys. If the
        # sequence is long and mostly not shared, its queries are zero-padded to the number of keys,
        # so that sdpa needs no mask.
        shared = k.shape[2] - q.shape[2]
        added = shared if q.shape[2] > max(3 * shared, LONG_ROW) else 0
        q = pad(q, (0, 0, added, 0)) if added else q
        output = sdpa(module, q, k, v, causal_mask(q, k, window), dropout, scaling, is_causal=True)
        outputs.append(output[:, added:] if added else output)
    return torch.cat(outputs, dim=1), None


def sdpa(module: Any, q: Tensor, k: Tensor, v: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Calls transformers' sdpa. On a GPU without flash attention, repeats KV heads first.

    Otherwise grouped-query attention would use the math kernel, whose memory is quadratic in the
    length.
    """
    if q.is_cuda and not has_flash_attention(q, v):
        k, v = (repeat_kv(x, q.shape[1] // x.shape[1]) for x in (k, v))
        # The real attention module is replaced by an object without `num_key_value_groups`, so that
        # transformers does not repeat the KV heads a second time.
        module = SimpleNamespace(is_causal=getattr(module, "is_causal", True))
    return sdpa_attention_forward(module, q, k, v, *args, **kwargs)[0]


def use_flash_attention(model: nn.Module, enabled: bool) -> None:
    """Sets whether `packed_attention` calls `flash_attention` where possible (the default).

    Otherwise it computes attention one row at a time.
    """
    for module in model.modules():
        vars(module)["uses_flash_attention"] = enabled


def use_block_attention(model: nn.Module, enabled: bool) -> None:
    """Sets whether `packed_attention` uses `block_attention` for bfloat16 inputs.

    This is off by default. It replaces sdpa for the rows that do not use flash attention.
    """
    for module in model.modules():
        vars(module)["uses_block_attention"] = enabled


def has_flash_attention(query: Tensor, value: Tensor) -> bool:
    """Returns whether PyTorch has flash attention for this GPU, dtype and head size."""
    return (
        query.is_cuda
        and value.dtype in (torch.bfloat16, torch.float16)
        and max(query.shape[-1], value.shape[-1]) <= LARGEST_FLASH_HEAD
        and torch.cuda.get_device_capability(query.device) >= (8, 0)
    )


def flash_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    scaling: float | None,
    window: int,
    starts: tuple[Tensor, Tensor],
    longest: tuple[int, int],
) -> tuple[Tensor, None]:
    """Computes `packed_attention` for all rows in one flash attention kernel.

    The kernel aligns the end of each row's queries with the end of its keys. It needs query, key
    and value heads of one size, a multiple of 8. Smaller heads are padded with zeros, which change
    no product of query and key, and the output is cut back to size.
    """
    head_size = query.shape[-1]
    value_size = value.shape[-1]
    size = math.ceil(max(head_size, value_size) / 8) * 8
    q, k, v = (x[0].transpose(0, 1).to(value.dtype) for x in (query, key, value))
    q, k, v = (x if x.shape[-1] == size else pad(x, (0, size - x.shape[-1])) for x in (q, k, v))
    output = varlen_attn(
        *(q, k, v, *starts, *longest),
        scale=head_size**-0.5 if scaling is None else scaling,
        window_size=(window - 1, 0),
        enable_gqa=query.shape[1] != key.shape[1],
    )
    assert isinstance(output, Tensor)
    # The output must be contiguous, because some model families call `view` on it.
    return output[None, ..., :value_size].contiguous(), None


def causal_mask(query: Tensor, key: Tensor, window: int) -> Tensor | None:
    """Returns a [1, 1, queries, keys] bool causal mask, or None if `is_causal` is enough.

    The queries belong to the last positions of the keys. Each query attends to the last `window`
    keys up to its own position; a window of 0 means all of them.
    """
    queries = query.shape[2]
    keys = key.shape[2]
    has_window = 0 < window < keys
    if queries == keys and not has_window:
        return None
    mask = query.new_ones(queries, keys, dtype=torch.bool).tril(keys - queries)
    if has_window:
        mask = mask.triu(1 + keys - queries - window)
    return mask[None, None]


for name in (PACKED, SHARED_PROMPTS):
    AttentionInterface.register(name, packed_attention)
    AttentionMaskInterface.register(name, sdpa_mask)


def attention_of(policy: PreTrainedModel) -> str | None:
    config = getattr(policy, "config", None)  # A plain nn.Module has no config.
    return config._attn_implementation if isinstance(config, PretrainedConfig) else None


def is_packed(policy: PreTrainedModel) -> bool:
    return attention_of(policy) in (PACKED, SHARED_PROMPTS)


def shares_prompts(policy: PreTrainedModel) -> bool:
    return attention_of(policy) == SHARED_PROMPTS


def packed_hidden(
    policy: PreTrainedModel,
    input_ids: Tensor,
    lengths: Tensor,
    wanted: tuple[Tensor, Tensor],
    shared: tuple[Tensor, Tensor] | None = None,
    images: ImageBackbone | None = None,
) -> Tensor:
    """Runs one padding-free forward pass; returns last hidden states at M positions.

    The result has shape [M, D].

    Args:
        input_ids: [B, S], padded on the right.
        lengths: [B] tokens of each row, at least 1.
        wanted: the [M] row indices and the [M] positions whose hidden states are returned.
        shared: the [B] lengths of the prefixes that rows share with another row, and the [B]
            indices of those other rows. A prefix is computed only in the other row. None shares
            nothing.
        images: the backbone for rows with images, or None for text.
    """
    positions = torch.arange(input_ids.shape[1], device=lengths.device).expand_as(input_ids)
    in_row = positions < lengths[:, None]
    computed = in_row if shared is None else in_row & (positions >= shared[0][:, None])
    # The index of each token in the packed sequence.
    tokens = (computed.flatten().cumsum(0) - 1).view_as(input_ids)
    if shared is not None:
        tokens = tokens.where(computed, tokens[shared[1]])
    sizes = torch.stack([computed.sum(1), lengths])
    starts = pad(sizes.cumsum(1), (1, 0)).int()
    # `tolist` synchronizes with the GPU.
    longest, total = torch.stack([sizes.amax(1), sizes.sum(1)]).tolist()
    indices = computed.flatten().nonzero()[:, 0]
    backbone = backbone_of(policy) if images is None else images.packed(indices)
    outputs = backbone(
        input_ids=input_ids.flatten()[indices][None],
        position_ids=positions.flatten()[indices][None],
        # Given a 4-dimensional mask, transformers builds none itself. `packed_attention` ignores
        # this one.
        attention_mask=torch.ones(1, 1, 1, 1, dtype=torch.bool, device=lengths.device),
        use_cache=False,
        cu_seq_lens_q=starts[0],
        cu_seq_lens_k=starts[1],
        max_length_q=longest[0],
        max_length_k=longest[1],
        **({} if total[0] == total[1] else {"row_tokens": tokens[in_row]}),
    )
    hidden: Tensor = outputs.last_hidden_state[0]
    return hidden[tokens[wanted]]


def shared_lengths(batch: RolloutBatch) -> Tensor:
    """Returns, per sequence, how many prompt tokens it can reuse from an earlier sequence.

    That is its prompt length if an earlier sequence has the same prompt, and otherwise 0. The shape
    is [Q].
    """
    sequences = batch.read_sequences()
    rows = torch.arange(len(sequences.starts), device=sequences.starts.device)
    return sequences.prompt_lengths * (sequences.prompt_rows != rows)


def sequence_inputs(batch: RolloutBatch) -> tuple[Tensor, tuple[Tensor, Tensor]]:
    """Returns a microbatch's input ids, and the positions that predict its response tokens.

    The input is [Q, S] token ids with one row for each sequence. It is padded on the right, with
    the row's last token or with the microbatch's own padding. The positions are [M] row indices and
    [M] offsets within the rows.
    """
    rows, offsets = batch.response_mask.nonzero(as_tuple=True)
    positions = batch.prompt_lengths[rows] - 1 + offsets
    if not batch.has_cuts:
        return batch.input_ids, (rows, positions)
    starts, lengths, *_ = batch.read_sequences()
    columns = torch.arange(int(lengths.max()), device=lengths.device)
    input_ids = batch.input_ids.flatten()[starts[:, None] + columns.minimum(lengths[:, None] - 1)]
    indices = rows * batch.input_ids.shape[1] + positions
    sequences = torch.searchsorted(starts, indices, right=True) - 1
    return input_ids, (sequences, indices - starts[sequences])


def response_hidden(policy: PreTrainedModel, batch: RolloutBatch) -> Tensor:
    """Returns the [M, D] hidden states that predict a microbatch's response tokens, row by row.

    They belong to the positions where `batch.response_mask` is True, in order.
    Rows that are not packed are padded on the right, where causal attention hides the padding.
    """
    return run_as_forward(policy, _response_hidden, policy, batch)


def _response_hidden(policy: PreTrainedModel, batch: RolloutBatch) -> Tensor:
    input_ids, wanted = sequence_inputs(batch)
    images = image_pass(policy, input_ids, batch.prompt_images)
    if not is_packed(policy):
        backbone = backbone_of(policy) if images is None else images
        hidden: Tensor = backbone(input_ids=input_ids, use_cache=False).last_hidden_state
        return hidden[wanted]
    sequences = batch.read_sequences()
    shared = (shared_lengths(batch), sequences.prompt_rows) if shares_prompts(policy) else None
    return packed_hidden(policy, input_ids, sequences.lengths, wanted, shared, images)


def response_scores(
    policy: PreTrainedModel,
    batch: RolloutBatch,
    temperature: float,
    hidden: Tensor | None = None,
    entropy_gradient: bool = False,
) -> TokenScores:
    """Returns the log-probs and entropies of a microbatch's response tokens.

    Each is [B, T], and 0 outside of the response.

    Args:
        hidden: [M, D] result of `response_hidden`; None computes it.

    Returns:
        A named tuple with `logprobs` and `entropy`.
    """
    arguments = (policy, batch, temperature, hidden, entropy_gradient)
    return run_as_forward(policy, _response_scores, *arguments)


def _response_scores(
    policy: PreTrainedModel,
    batch: RolloutBatch,
    temperature: float,
    hidden: Tensor | None,
    entropy_gradient: bool,
) -> TokenScores:
    if hidden is None:
        hidden = response_hidden(policy, batch)
    tokens = batch.response_ids[batch.response_mask]
    head = policy.get_output_embeddings()
    scores = token_scores(hidden, head, tokens, temperature, entropy_gradient, transform_of(policy))
    return TokenScores(*(scatter(score, batch.response_mask) for score in scores))


@torch.no_grad()
def sequence_logprobs(
    policy: PreTrainedModel, sequences: Sequence[Sequence[int]], device: torch.device
) -> list[Tensor]:
    """Returns the log-probs, at temperature 1, of every token but the first of each sequence."""
    batch = collate([BatchRow(ids[:1], torch.tensor(ids[1:])) for ids in sequences]).to(device)
    scores = response_scores(policy, batch, 1.0).logprobs.cpu()
    return [row[: len(ids) - 1] for row, ids in zip(scores, sequences, strict=True)]


def scatter(values: Tensor, mask: Tensor) -> Tensor:
    """Writes [M] values to the True positions of a [B, T] mask, in order.

    The result is float32, with 0 at all other positions.
    """
    zeros = torch.zeros(mask.shape, dtype=torch.float32, device=mask.device)
    return zeros.masked_scatter(mask, values)
