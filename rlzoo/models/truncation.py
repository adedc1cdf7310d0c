"""Computes log-probs under top-k and top-p sampling, which makes its policy gradient unbiased.

The engine samples from the policy restricted to a sampling mask: the tokens that top-k and top-p
keep. The trainer finds the same mask from its own logits, and normalizes log-probs over it, as in
DeepSeek-V3.2 (arXiv:2512.02556). A mask is found with the weights that sampled, and then stays
fixed, since importance ratios would jump if it followed the updates.

Only the rows of the output head that occur in a mask take part in these log-probs, so their
backward pass is much cheaper than that of the full softmax.
"""

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from rlzoo.models.blockwise import Block, Blockwise
from rlzoo.models.vocabulary import Head, full_precision, slices, tile_elements
from rlzoo.types.truncation import SamplingMask, Truncation

# A block has at least this many positions, because each block reads all of the head's weights.
MIN_BLOCK = 128


class Scan(NamedTuple):
    """The result of one pass over the full distributions at M positions, without gradient."""

    mask: SamplingMask
    logprobs: Tensor  # [M] nats, over the full vocabulary
    entropy: Tensor  # [M] nats, over the full vocabulary


def beyond_top_p(ordered: Tensor, top_p: float) -> Tensor:
    """Marks the tokens that top-p excludes, given logits in descending order, [rows, tokens]."""
    probs = ordered.softmax(-1)
    # A token is excluded if the more likely tokens already have a total probability of `top_p`.
    excluded = probs.cumsum(-1) - probs >= top_p
    excluded[:, 0] = False
    return excluded


def kept_logits(logits: Tensor, truncation: Truncation) -> tuple[Tensor, Tensor]:
    """Returns the logits that top-k and top-p keep, and their token ids, each [rows, width].

    The logits are in descending order, and padded with -inf. With top-k, the vocabulary is not
    sorted, but the function synchronizes with the GPU.
    """
    top_k = truncation.top_k
    if 0 < top_k < logits.shape[-1]:
        ordered, ids = logits.topk(top_k + 1)
        lowest = ordered[:, top_k - 1, None]
        # Top-k keeps all tokens that tie with the k-th.
        if (ordered[:, top_k:] == lowest).any():
            ordered, ids = logits.topk(int((logits >= lowest).sum(-1).max()))
        ordered = ordered.masked_fill(ordered < lowest, -torch.inf)
    else:
        ordered, ids = logits.sort(-1, descending=True)
    if truncation.top_p < 1:
        ordered = ordered.masked_fill(beyond_top_p(ordered, truncation.top_p), -torch.inf)
    return ordered, ids


def position_blocks(num_positions: int, head: Head) -> list[slice]:
    """Splits positions into blocks with a bounded number of logits. There is at least one."""
    size = max(MIN_BLOCK, tile_elements(head.weight.device) // max(1, len(head.weight)))
    return slices(num_positions, size) or [slice(0, 0)]


@torch.no_grad()
def scan_distributions(
    hidden: Tensor, head: Head, tokens: Tensor, truncation: Truncation, is_given: Tensor | None
) -> Scan:
    """Finds the sampling mask at M positions, one block of logits at a time.

    Args:
        hidden: [M, D] last hidden states at the positions that predict the tokens.
        tokens: [M] int64.
        is_given: [M] bool, True on tokens that the policy did not sample. They get no mask.
    """
    head = head.part(slice(None))
    states = hidden.to(head.dtype)
    results = []
    with full_precision(hidden):
        for rows in position_blocks(len(tokens), head):
            logits = head.logits(states[rows])
            ordered, ids = kept_logits(logits, truncation)
            is_kept = ordered > -torch.inf
            if is_given is not None:
                is_kept &= ~is_given[rows, None]
            logprobs = logits.log_softmax(-1)
            sampled = logprobs.gather(1, tokens[rows, None])[:, 0]
            entropy = -torch.exp(logprobs, out=logits).mul_(logprobs).sum(-1)
            results.append((ids[is_kept].int(), is_kept.sum(-1).int(), sampled, entropy))
    kept_ids, counts, all_logprobs, entropies = map(torch.cat, zip(*results, strict=True))
    return Scan(SamplingMask(kept_ids, counts), all_logprobs, entropies)


def restrict_head(head: Head, tokens: Tensor, mask: SamplingMask) -> tuple[Head, Tensor, Tensor]:
    """Returns a head with only the tokens that are sampled or in the mask.

    The other two results are `tokens` and `mask.ids` as indices into this head's vocabulary.
    """
    # A frozen model may have fewer padding rows than the policy; see `within_vocabulary`.
    ids = mask.ids.long().clamp(max=len(head.weight) - 1)
    used, columns = torch.cat([tokens, ids]).unique(return_inverse=True)
    bias = None if head.bias is None else head.bias[used]
    restricted = head._replace(weight=head.weight[used], bias=bias)
    return restricted, columns[: len(tokens)], columns[len(tokens) :]


def masked_logprobs(hidden: Tensor, head: Head, tokens: Tensor, mask: SamplingMask) -> Tensor:
    """Returns the log-probs of M tokens, each normalized over its position's mask; [M] float32.

    A token always counts as part of its mask, since rounding may have left it out. The result is 0
    at positions without a mask.
    """
    head, tokens, ids = restrict_head(head, tokens, mask)
    return blockwise_logprobs(hidden, head, tokens, SamplingMask(ids, mask.counts))


def blockwise_logprobs(hidden: Tensor, head: Head, tokens: Tensor, mask: SamplingMask) -> Tensor:
    """Computes `masked_logprobs` from all logits of `head`, one block of positions at a time."""
    positions = torch.arange(len(tokens), device=tokens.device)

    def blocks() -> Iterator[Block]:
        for rows in position_blocks(len(tokens), head):
            part = mask.cut(rows.start, rows.stop)
            yield Block(positions[rows], partial(block_logprobs, tokens=tokens[rows], mask=part))

    logprobs: Tensor = Blockwise.apply(  # type: ignore[no-untyped-call]
        hidden, head.weight, head.bias, head[2:], [*blocks()], ()
    )
    return logprobs


def block_logprobs(hidden: Tensor, head: Head, tokens: Tensor, mask: SamplingMask) -> Tensor:
    with full_precision(hidden):
        logits = head.part(slice(None)).logits(hidden.to(head.dtype))
    rows = torch.arange(len(tokens), device=tokens.device)
    is_excluded = torch.ones_like(logits, dtype=torch.bool)
    is_excluded[rows.repeat_interleave(mask.counts, output_size=len(mask.ids)), mask.ids] = False
    is_excluded[rows, tokens] = False
    logprobs = logits.masked_fill(is_excluded, -torch.inf).log_softmax(-1)
    return logprobs.gather(1, tokens[:, None])[:, 0]


def truncated_head_norm(
    head: Head, hidden: Tensor, tokens: Tensor, truncation: Truncation
) -> Tensor:
    """Returns the norm of the output head's gradient of one response's summed log-probs."""
    mask = scan_distributions(hidden, head, tokens, truncation, is_given=None).mask
    with torch.no_grad():
        head, tokens, ids = restrict_head(head, tokens, mask)
    head = head._replace(weight=head.weight.float().requires_grad_())
    with torch.enable_grad():
        logprobs = blockwise_logprobs(hidden.detach(), head, tokens, SamplingMask(ids, mask.counts))
        (gradient,) = torch.autograd.grad(logprobs.sum(), head.weight)
    norm: Tensor = gradient.norm()
    return norm
