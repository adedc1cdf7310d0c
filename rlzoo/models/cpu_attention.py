"""Causal attention in bfloat16 on a CPU, built from batched matrix products.

For rows of a few hundred tokens, PyTorch's kernel is slower in bfloat16 than in float32, especially
in its backward pass. Here scores and softmax are float32, as in that kernel, and the other products
are bfloat16. The backward pass recomputes the softmax, so that memory stays linear in the sequence
length.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from rlzoo.models.vocabulary import full_precision, slices

# Attention scores are computed for this many queries at a time.
QUERY_BLOCK = 128


class Block(NamedTuple):
    """A block of one sequence's attention queries, with the range of keys they attend to."""

    queries: slice
    keys: slice
    states: Tensor  # [groups, heads per group * queries, head size] query vectors
    # attention probabilities in float32: [groups, heads per group * queries, keys]
    probs: Tensor


def by_group(x: Tensor, groups: int) -> Tensor:
    """Reshapes [heads, tokens, size] to [groups, heads per group * tokens, size]."""
    return x.reshape(groups, -1, x.shape[-1])


def attention_blocks(query: Tensor, key: Tensor, scale: float, window: int) -> Iterator[Block]:
    """Yields one sequence's attention probabilities, a block of queries at a time.

    See `BlockAttention` for the arguments.
    """
    groups, num_keys, _ = key.shape
    offset = num_keys - query.shape[1]  # position of the first query
    key = key.float()
    for queries in slices(query.shape[1], QUERY_BLOCK):
        first = offset + queries.start
        keys = slice(max(0, first - window + 1) if window else 0, offset + queries.stop)
        hidden = key.new_full((queries.stop - queries.start, keys.stop - keys.start), -torch.inf)
        mask = hidden.triu(first - keys.start + 1)
        if window:
            mask += hidden.tril(first - keys.start - window)
        states = by_group(query[:, queries], groups)
        scores = states.float() @ key[:, keys].mT
        by_head = scores.view(-1, *mask.shape)
        torch.add(mask, by_head, alpha=scale, out=by_head)
        yield Block(queries, keys, states, scores.softmax(-1))


class BlockAttention(torch.autograd.Function):
    """Causal attention within one sequence; only its last Q tokens act as queries.

    The output is [Q, heads, value size].

    Args:
        query: [heads, Q, head size].
        key, value: [groups, S, size], in the dtype of the query.
        scale: the factor that multiplies the attention scores.
        window: the number of most recent keys that a query attends to; 0 means all.
    """

    @staticmethod
    def forward(
        ctx: Any, query: Tensor, key: Tensor, value: Tensor, scale: float, window: int
    ) -> Tensor:
        ctx.save_for_backward(query, key, value)
        ctx.scale = scale
        ctx.window = window
        heads, length, _ = query.shape
        output = value.new_empty(length, heads, value.shape[-1])
        with full_precision(query):
            for block in attention_blocks(query, key, scale, window):
                mixed = block.probs.to(value.dtype) @ value[:, block.keys]
                output[block.queries] = mixed.view(heads, -1, value.shape[-1]).transpose(0, 1)
        return output

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value = ctx.saved_tensors
        heads, _, size = query.shape
        grad_query = torch.empty_like(query)
        grad_key = key.new_zeros(key.shape, dtype=torch.float32)
        grad_value = value.new_zeros(value.shape, dtype=torch.float32)
        with full_precision(query):
            for queries, keys, states, probs in attention_blocks(query, key, ctx.scale, ctx.window):
                grad_mixed = by_group(gradient[queries].transpose(0, 1), len(key))
                grad_value[:, keys] += probs.to(value.dtype).mT @ grad_mixed
                grad_probs = (grad_mixed @ value[:, keys].mT).float()
                grad_scores = torch._softmax_backward_data(grad_probs, probs, -1, torch.float32)
                grad_scores = grad_scores.mul_(ctx.scale).to(query.dtype)
                grad_query[:, queries] = (grad_scores @ key[:, keys]).view(heads, -1, size)
                grad_key[:, keys] += grad_scores.mT @ states
        return grad_query, grad_key, grad_value, None, None


def block_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    scaling: float | None,
    window: int,
    lengths: tuple[list[int], list[int]],
) -> tuple[Tensor, None]:
    """Computes causal attention within each packed sequence, using `BlockAttention`.

    This is one implementation of `packed_attention`.

    Args:
        lengths: the number of queries in each row, and the number of keys in each row.
    """
    scale = query.shape[-1] ** -0.5 if scaling is None else scaling
    queries = query.squeeze(0).to(value.dtype).split(lengths[0], dim=1)
    keys = key.squeeze(0).to(value.dtype).split(lengths[1], dim=1)
    values = value.squeeze(0).split(lengths[1], dim=1)
    rows = zip(queries, keys, values, strict=True)
    outputs = [
        BlockAttention.apply(*row, scale, window)  # type: ignore[no-untyped-call]
        for row in rows
    ]
    return torch.cat(outputs)[None], None
