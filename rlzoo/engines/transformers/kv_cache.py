"""The KV cache of engine=transformers, which preallocates room for further tokens."""

from collections.abc import Sequence
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor
from transformers.cache_utils import Cache, DynamicLayer

# A KV cache is allocated with at least a quarter more token positions (columns) than it currently
# needs.
SPARE_SHARE = 4
MIN_SPARE_COLUMNS = 32


class RowSelection(NamedTuple):
    """Specifies which rows to copy from a cache."""

    rows: Tensor  # the indices of the rows, which may repeat
    # The length of the longest selected row, in cache columns (token positions).
    columns: int
    # For each row, the index of the column after its last token. None means that all rows end at
    # the cache's last used column.
    ends: Tensor | None


class KVLayer(DynamicLayer):
    """Keys and values of one layer, [rows, heads, length, dim], as views of larger buffers."""

    length = 0  # the number of token positions in use

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # has no types

    def update(
        self, key_states: Tensor, value_states: Tensor, *args: Any, **kwargs: Any
    ) -> tuple[Tensor, Tensor]:
        start = self.length
        self.length = self.length + key_states.shape[2]
        if not self.is_initialized:
            self.lazy_initialization(key_states, value_states)
            self.key_buffer = key_states
            self.value_buffer = value_states
        else:
            self.key_buffer[:, :, start : self.length] = key_states
            self.value_buffer[:, :, start : self.length] = value_states
        return self.set_views()

    def join(self, parts: Sequence[tuple[Self, RowSelection]], width: int, spare: int) -> None:
        """Replaces this layer's rows with rows of several layers; see `KVCache.join`."""
        for name in ("key_buffer", "value_buffer"):
            sources = [getattr(layer, name) for layer, _ in parts]
            _, heads, _, dim = sources[0].shape
            num_rows = sum(len(selection.rows) for _, selection in parts)
            buffer = self.new_buffer(name, sources[0], (num_rows, heads, width + spare, dim))
            first = 0
            for source, (layer, (rows, columns, ends)) in zip(sources, parts, strict=True):
                target = buffer[first : first + len(rows)]
                # The padding is masked, but it must be zeroed: an uninitialized NaN would get
                # through any mask.
                target[:, :, : width - columns] = 0
                target = target[:, :, width - columns : width]
                if ends is None:
                    used = source[:, :, layer.length - columns : layer.length].to(buffer.dtype)
                    torch.index_select(used, 0, rows, out=target)
                else:
                    last_columns = torch.arange(-columns, 0, device=rows.device)
                    # For each selected row, the positions in `source` to copy, [rows, columns].
                    indices = (ends[:, None] + last_columns).clamp(min=0)
                    target.copy_(source[rows[:, None], :, indices].transpose(1, 2))
                first += len(rows)
            setattr(self, name, buffer)
        if not self.is_initialized:
            self.lazy_initialization(self.key_buffer, self.value_buffer)
        self.length = width
        self.set_views()

    def new_buffer(self, name: str, like: Tensor, shape: tuple[int, int, int, int]) -> Tensor:
        return like.new_empty(shape)

    def set_views(self) -> tuple[Tensor, Tensor]:
        self.keys = self.key_buffer[:, :, : self.length]
        self.values = self.value_buffer[:, :, : self.length]
        return self.keys, self.values


class TransposedKVLayer(KVLayer):
    """A layer's KV cache, laid out for `summed_attention`, the fast CPU attention.

    Its keys are float32, and the sequence dimension is innermost.
    """

    def new_buffer(self, name: str, like: Tensor, shape: tuple[int, int, int, int]) -> Tensor:
        if name == "value_buffer":
            return like.new_empty(shape)
        rows, heads, columns, dim = shape
        return like.new_empty(rows, heads, dim, columns, dtype=torch.float32).mT


class KVCache(Cache):
    """Keys and values of R rows, which are padded on the left.

    Args:
        layers: one cache layer per model layer. Attention layers get a `KVLayer`.
    """

    def __init__(self, layers: list[Any]) -> None:
        self.kv_layers = [layer for layer in layers if isinstance(layer, KVLayer)]
        # The number of token positions (columns) in use. The decoder increases it after each
        # forward pass.
        self.length = 0
        self.capacity = 0  # the number of allocated token positions (columns)
        super().__init__(layers=layers)

    def join(self, parts: Sequence[tuple[Self, RowSelection]], spare: int = 0) -> None:
        """Replaces the rows with selected rows of several caches, one layer at a time.

        Args:
            parts: pairs of a cache and the rows to take from it. The first cache may be this one.
            spare: the minimum number of free columns to allocate.
        """
        width = max(selection.columns for _, selection in parts)
        spare = max(spare, MIN_SPARE_COLUMNS, width // SPARE_SHARE)
        self.length = width
        self.capacity = width + spare
        for i, layer in enumerate(self.kv_layers):
            sources = [(cache.kv_layers[i], rows) for cache, rows in parts]
            # A model layer that reads the keys and values of an earlier one stores none itself.
            if sources[0][0].is_initialized:
                layer.join(sources, width, spare)
