"""Computes the log-probs of response tokens, skipping padding and computing logits in blocks.

Logits are computed in tiles, which are small blocks of the [tokens, V] matrix. The tiles are kept
for the backward pass only if that matrix has at most `MAX_STORED_LOGITS` entries.

All rows of a microbatch are packed into one sequence, with attention only within each row, if
`rlzoo.models.checks` found that the model family supports it. Rows with the same prompt share its
tokens if the family supports that too. Families that cannot be packed are padded. An episode of
several sequences is cut into one row per sequence. `rlzoo.models.fast_paths` switches off the
optimizations that give wrong results on a device.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn.functional import pad
from torch.utils.checkpoint import checkpoint
from transformers import (
    PreTrainedModel,
)

from rlzoo.errors import UserError
from rlzoo.models.attention import is_packed, shares_prompts
from rlzoo.models.gather import as_forward, run_as_forward
from rlzoo.models.images import ImageBackbone, image_pass
from rlzoo.models.kernel_defaults import kernel_defaults
from rlzoo.models.logit_transform import PLAIN, LogitTransform, transform_of
from rlzoo.models.packed_recurrence import separate_rows
from rlzoo.models.routing_replay import replaying_routes
from rlzoo.models.truncation import masked_logprobs, scan_distributions
from rlzoo.models.vocabulary import (
    MAX_STORED_LOGITS,
    Head,
    HeadSettings,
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
)
from rlzoo.models.wrappers import inner_model
from rlzoo.types import BatchRow, RolloutBatch, collate
from rlzoo.types.routes import Routes, agreeing_tokens
from rlzoo.types.truncation import LOG_KEPT_MASS, SamplingMask

# `plain_scores` never limits a block to fewer tokens than this, because each block reads the output
# head's whole weight matrix.
PLAIN_BLOCK = 64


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
        return full_scores(hidden, head, tokens, temperature, entropy_gradient, transform)

    return TokenScores(*as_forward(head, scored, hidden, tokens))


def full_scores(
    hidden: Tensor,
    head: nn.Module,
    tokens: Tensor,
    temperature: float,
    entropy_gradient: bool,
    transform: LogitTransform,
) -> tuple[Tensor, Tensor]:
    """Computes `token_scores` once the head's hooks have gathered its weights."""
    weights = Head.of(head, temperature, transform)
    if not getattr(head, "uses_tiles", True):
        return plain_scores(hidden, weights, tokens, entropy_gradient=entropy_gradient)
    scores: tuple[Tensor, Tensor] = Scored.apply(  # type: ignore[no-untyped-call]
        hidden, weights.weight, weights.bias, tokens, weights[2:], entropy_gradient
    )
    return scores


def truncated_scores(
    hidden: Tensor,
    head: nn.Module,
    batch: RolloutBatch,
    temperature: float,
    entropy_gradient: bool,
    transform: LogitTransform,
) -> tuple[Tensor, Tensor]:
    """Computes log-probs over the microbatch's sampling mask, and full-vocabulary entropies.

    If the microbatch has no mask yet, this model's mask is stored in it, together with the score
    `LOG_KEPT_MASS`.
    """
    assert batch.truncation is not None
    is_response = batch.response_mask
    tokens = batch.response_ids[is_response]
    weights = Head.of(head, temperature, transform)
    scan = None
    if batch.sampling_mask is None:
        is_given = batch.given_mask[is_response]
        scan = scan_distributions(hidden, weights, tokens, batch.truncation, is_given)
        mask = scan.mask
    else:
        mask = SamplingMask(*(x.to(tokens.device) for x in batch.sampling_mask)).at(is_response)
    has_mask = mask.counts > 0
    needs_full_gradient = torch.is_grad_enabled() and (entropy_gradient or not has_mask.all())
    if scan is None or needs_full_gradient:
        with torch.set_grad_enabled(needs_full_gradient):
            # `Scored` prepares a backward pass for any input that requires a gradient.
            states = hidden if needs_full_gradient else hidden.detach()
            full, entropy = full_scores(
                states, head, tokens, temperature, entropy_gradient, transform
            )
    else:
        full, entropy = scan.logprobs, scan.entropy
    logprobs = masked_logprobs(hidden, weights, tokens, mask).where(has_mask, full)
    if scan is not None:
        counts = mask.counts.new_zeros(is_response.shape).masked_scatter(is_response, mask.counts)
        batch.sampling_mask = SamplingMask(mask.ids.cpu(), counts.cpu())
        setattr(batch, LOG_KEPT_MASS, scatter((full - logprobs).detach(), is_response))
    return logprobs, entropy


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


def packed_hidden(
    policy: PreTrainedModel,
    input_ids: Tensor,
    lengths: Tensor,
    wanted: tuple[Tensor, Tensor],
    shared: tuple[Tensor, Tensor] | None = None,
    images: ImageBackbone | None = None,
    routes: Sequence[Routes | None] = (),
    layers: Sequence[int] = (),
) -> tuple[Tensor, ...]:
    """Runs one padding-free forward pass; returns hidden states at M positions, each [M, D].

    The last hidden states come first, followed by those of `layers`.

    Args:
        input_ids: [B, S], padded on the right.
        lengths: [B] tokens of each row, at least 1.
        wanted: the [M] row indices and the [M] positions whose hidden states are returned.
        shared: the [B] lengths of the prefixes that rows share with another row, and the [B]
            indices of those other rows. A prefix is computed only in the other row. None shares
            nothing.
        images: the backbone for rows with images, or None for text.
        routes: see `replaying_routes`.
    """
    # This happens in every pass, because the model may have been unpickled in a new process.
    separate_rows(policy)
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
    run_backbone = partial(
        backbone,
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
    with replaying_routes(policy, routes, input_ids, indices):
        states = layer_states(run_backbone, layers)
    return tuple(hidden[0][tokens[wanted]] for hidden in states)


def layer_states(run_backbone: Callable[..., Any], layers: Sequence[int]) -> list[Tensor]:
    """Runs a backbone; returns its last hidden states and those of `layers`, each [B, S, D]."""
    if not layers:
        return [run_backbone().last_hidden_state]
    # This keeps all layers. A list of indices would keep fewer, but its numbering differs between
    # transformers 5.19 and 5.27, and some families ignore it.
    output = run_backbone(output_hidden_states=True)
    last = output.last_hidden_state
    states = output.hidden_states or ()
    for layer in layers:
        if not -len(states) <= layer < len(states):
            raise UserError(
                f"forward_hidden got the layer {layer}, but the model returns {len(states)} hidden"
                f" states. Pass an index from {-len(states)} to {len(states) - 1}."
            )
        if states[layer].shape[:-1] != last.shape[:-1]:
            raise UserError(
                f"forward_hidden got the layer {layer}, whose hidden states have the shape"
                f" {list(states[layer].shape)} in this model. Only layers with one vector per token"
                " are supported."
            )
    return [last, *(states[layer] for layer in layers)]


def shared_lengths(batch: RolloutBatch) -> Tensor:
    """Returns, per sequence, how many prompt tokens it can reuse from an earlier sequence.

    That is its prompt length if an earlier sequence has the same prompt, and otherwise 0. With
    routes, sharing ends at the first token for which the engine chose other experts. The shape is
    [Q].
    """
    sequences = batch.read_sequences()
    rows = torch.arange(len(sequences.starts), device=sequences.starts.device)
    lengths = sequences.prompt_lengths * (sequences.prompt_rows != rows)
    if not batch.routes:
        return lengths
    others = [batch.routes[row] for row in sequences.prompt_rows.tolist()]
    agreeing = [
        *map(agreeing_tokens, batch.routes, others, sequences.prompt_lengths.tolist(), strict=True)
    ]
    return lengths.minimum(lengths.new_tensor(agreeing))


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
    policy = inner_model(policy)
    return run_as_forward(policy, _response_hidden, policy, batch)


def _response_hidden(policy: PreTrainedModel, batch: RolloutBatch) -> Tensor:
    return hidden_at(policy, batch, *sequence_inputs(batch))[0]


def hidden_at(
    policy: PreTrainedModel,
    batch: RolloutBatch,
    input_ids: Tensor,
    wanted: tuple[Tensor, Tensor],
    layers: Sequence[int] = (),
) -> tuple[Tensor, ...]:
    """Runs the backbone on a microbatch, packed if possible; see `packed_hidden` for the result.

    `input_ids` and `wanted` are as `sequence_inputs` returns them.
    """
    images = image_pass(policy, input_ids, batch.prompt_images)
    if not is_packed(policy):
        backbone = backbone_of(policy) if images is None else images
        with replaying_routes(policy, batch.routes, input_ids):
            states = layer_states(partial(backbone, input_ids=input_ids, use_cache=False), layers)
        return tuple(hidden[wanted] for hidden in states)
    sequences = batch.read_sequences()
    shared = (shared_lengths(batch), sequences.prompt_rows) if shares_prompts(policy) else None
    lengths = sequences.lengths
    return packed_hidden(policy, input_ids, lengths, wanted, shared, images, batch.routes, layers)


def response_scores(
    policy: PreTrainedModel,
    batch: RolloutBatch,
    temperature: float,
    hidden: Tensor | None = None,
    entropy_gradient: bool = False,
) -> TokenScores:
    """Returns the log-probs and entropies of a microbatch's response tokens.

    Each is [B, T], and 0 outside of the response.

    If the responses were sampled with top-p or top-k, each log-prob is normalized over the tokens
    that could have been sampled. Entropies, and tokens that the policy didn't sample, keep the full
    vocabulary. So does a batch from `batch.without_truncation()`.

    Args:
        policy: a transformers model, or a peft model. If its config doesn't say how it scales its
            logits, as for Muse Glimmer, it must be a run's policy or come from `load_policy`, since
            these measure the scale.
        hidden: [M, D] result of `response_hidden`; None computes it.

    Returns:
        A named tuple with `logprobs` and `entropy`.
    """
    policy = inner_model(policy)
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
    head = policy.get_output_embeddings()
    settings = temperature, entropy_gradient, transform_of(policy)
    scores: tuple[Tensor, Tensor]
    if batch.truncation is None:
        scores = token_scores(hidden, head, batch.response_ids[batch.response_mask], *settings)
    else:
        scores = as_forward(head, lambda x: truncated_scores(x, head, batch, *settings), hidden)
    return TokenScores(*(scatter(score, batch.response_mask) for score in scores))


@torch.no_grad()
@kernel_defaults()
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
