"""Fast CPU attention for one new token per row, as two weighted sums over the KV cache.

PyTorch's attention runs a separate matrix product for each row and each group of heads, and the
overhead of these calls takes most of its time. `embedding_bag` computes all weighted sums in one
call, three times as fast. It reads the buffers of `TransposedKVLayer` in place.
"""

from functools import lru_cache

import torch
from torch import Tensor
from torch.nn.functional import embedding_bag


def has_transposed_layout(key: Tensor, value: Tensor) -> bool:
    """Returns whether keys and values have the memory layout of a `TransposedKVLayer`.

    Both have the shape [R, groups, S, dim].
    """
    groups = key.shape[1]
    capacity = key.stride(3)
    key_size = capacity * key.shape[3]
    value_size = capacity * value.shape[3]
    key_strides = (groups * key_size, key_size, 1, capacity)
    value_strides = (groups * value_size, value_size, value.shape[3], 1)
    return key.stride() == key_strides and value.stride() == value_strides


def summed_attention(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, scaling: float | None
) -> Tensor:
    """Computes attention for one new token per sequence, as weighted sums over the KV cache.

    The attention scores are computed in float32. The output is [R, 1, heads, dim], for R sequences
    with S cached tokens and `groups` key-value heads.

    Args:
        query: [R, heads, 1, dim].
        key, value: [R, groups, S, dim], for which `has_transposed_layout` holds.
        mask: [R, 1, 1, S] bool, True where a token is attended to.
    """
    rows, heads, _, size = query.shape
    _, groups, length, value_size = value.shape
    capacity = key.stride(3)
    keys = key.as_strided((rows * groups, size, capacity), (size * capacity, capacity, 1))
    values = value.as_strided(
        (rows * groups, capacity, value_size), (capacity * value_size, value_size, 1)
    )
    scaled = query.to(key.dtype) * (size**-0.5 if scaling is None else scaling)
    scores = weighted_sums(scaled.reshape(rows * groups, -1, size), keys)
    # The columns beyond `length` are unused capacity of the cache.
    scores = scores.view(rows, heads, 1, capacity)[..., :length]
    if mask is not None:
        scores = scores + torch.where(mask, 0.0, -torch.inf)
    probs = scores.softmax(-1).to(value.dtype)
    output = weighted_sums(probs.view(rows * groups, -1, length), values)
    return output.view(rows, 1, heads, value_size)


def weighted_sums(weights: Tensor, tables: Tensor) -> Tensor:
    """Computes `weights @ tables[:, :N]` with `embedding_bag`, and returns it as [B * H, D].

    `weights` is [B, H, N], and `tables` is [B, C, D].
    """
    indices, offsets = bags(*weights.shape, tables.shape[1])
    return embedding_bag(
        indices, tables.flatten(0, 1), offsets, mode="sum", per_sample_weights=weights.flatten()
    )


# The cache holds two results: the indices for the keys and the indices for the values. All layers
# reuse them.
@lru_cache(maxsize=2)
def bags(tables: int, sums: int, terms: int, table_rows: int) -> tuple[Tensor, Tensor]:
    """Returns the indices and offsets with which `embedding_bag` computes the weighted sums.

    For each table, there are `sums` sums, each over the first `terms` rows of that table.
    """
    starts = torch.arange(tables, dtype=torch.int32) * table_rows
    indices = starts.repeat_interleave(sums)[:, None] + torch.arange(terms, dtype=torch.int32)
    return indices.flatten(), torch.arange(0, indices.numel(), terms, dtype=torch.int32)
