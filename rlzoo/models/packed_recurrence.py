"""Keeps the state of gated delta networks, as in Qwen3.5, within each row of a packed sequence.

Such a layer has a short causal convolution and a recurrence, the gated delta rule. transformers
passes the starts of the rows to both functions, but only the recurrence of flash-linear-attention
reads them. The wrappers here change nothing in a pass that is not packed.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from transformers.utils.import_utils import is_flash_linear_attention_available

from rlzoo.models.fused import families_of, is_partial_of, place_of_function

# transformers' own recurrence pads each row to a multiple of this many tokens.
CHUNK_TOKENS = 64


def convolution(
    original: Callable[..., Tensor], hidden: Tensor, weight: Tensor, *args: Any, **options: Any
) -> Tensor:
    """Convolves [1, channels, tokens], with so many zeros between the rows that none sees another.

    Raises:
        ValueError: rows share the tokens of a prompt.
    """
    starts = options.get("cu_seq_lens_q")
    if starts is None:
        return original(hidden, weight, *args, **options)
    if options.get("row_tokens") is not None:
        raise ValueError("a recurrent layer cannot share prompts")
    _, num_channels, num_tokens = hidden.shape
    gap = weight.shape[-1] - 1
    tokens = torch.arange(num_tokens, device=starts.device)
    rows = torch.searchsorted(starts[1:].long(), tokens, right=True)
    places = tokens + gap * rows
    num_gaps = len(starts) - 2
    zeros = hidden.new_zeros(1, num_tokens + gap * num_gaps, num_channels)
    spread = zeros.index_copy(1, places, hidden.mT)
    convolved = original(spread.mT, weight, *args, **options)
    return convolved.mT.index_select(1, places).mT


def delta_rule(
    original: Callable[..., tuple[Tensor, Any]],
    query: Tensor,
    key: Tensor,
    value: Tensor,
    g: Tensor,
    beta: Tensor,
    **options: Any,
) -> tuple[Tensor, Any]:
    """Computes the gated delta rule on [1, tokens, heads, ...], with a new state for each row.

    Without flash-linear-attention, the rows that have equally many chunks form one batch.
    """
    starts = options.get("cu_seqlens")
    if starts is None or (query.is_cuda and is_flash_linear_attention_available()):
        return original(query, key, value, g=g, beta=beta, **options)
    options["cu_seqlens"] = None
    rows = [range(*bounds) for bounds in pairwise(starts.tolist())]
    outputs: dict[range, Tensor] = {}
    for batch in batches_of_equal_chunks(rows):
        tokens = padded_indices(batch).to(query.device)
        q, k, v, decay, rate = (x[0, tokens] for x in (query, key, value, g, beta))
        padded, _ = original(q, k, v, g=decay, beta=rate, **options)
        outputs |= {row: output[: len(row)] for row, output in zip(batch, padded, strict=True)}
    return torch.cat([outputs[row] for row in rows if row])[None], None


def batches_of_equal_chunks(rows: Sequence[range]) -> list[list[range]]:
    """Groups rows by their number of chunks. Rows without tokens are left out."""
    batches = defaultdict(list)
    for row in filter(None, rows):
        batches[math.ceil(len(row) / CHUNK_TOKENS)].append(row)
    return list(batches.values())


def padded_indices(rows: Sequence[range]) -> Tensor:
    """Returns the [rows, longest] indices of the rows' tokens. A short row repeats its last one."""
    first = torch.tensor([row[0] for row in rows])
    last = torch.tensor([row[-1] for row in rows])
    offsets = torch.arange(max(map(len, rows)))
    return torch.minimum(first[:, None] + offsets, last[:, None])


# The keys are the names of the functions in the Python module of a model family.
WRAPPERS: dict[str, Callable[..., Any]] = {
    "causal_conv1d_fn": convolution,
    "torch_chunk_gated_delta_rule": delta_rule,
}


def delta_families(model: nn.Module) -> list[ModuleType]:
    """Returns the Python modules that define a model's gated delta networks, if it has any."""
    return [family for family in families_of(model) if all(hasattr(family, x) for x in WRAPPERS)]


def separate_rows(model: nn.Module) -> None:
    """Wraps the convolution and the recurrence of a model's family, unless they are wrapped.

    The wrappers stay, since gradient checkpointing repeats a layer in the backward pass.
    """
    for family in delta_families(model):
        for function, wrapper in WRAPPERS.items():
            owner, name = place_of_function(family, function)
            original = getattr(owner, name)
            if not is_partial_of(original, wrapper):
                setattr(owner, name, partial(wrapper, original))
