"""Attention within each row of a packed sequence.

Importing this module registers `packed_attention` with transformers.
"""

import math
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention.varlen import varlen_attn
from torch.nn.functional import pad
from transformers import (
    AttentionInterface,
    AttentionMaskInterface,
    PretrainedConfig,
    PreTrainedModel,
)
from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward
from transformers.masking_utils import sdpa_mask

from rlzoo.models.cpu_attention import block_attention

# The value of `model.attention` that selects sequence packing. `packed_attention` is registered
# with transformers under the same name.
PACKED = "packed"
# A second registered name of `packed_attention`. Under this name, a prompt that several sequences
# have in common is computed only once.
SHARED_PROMPTS = "packed_shared_prompts"
# For rows with more queries than this, causal sdpa is faster than sdpa with a mask.
LONG_ROW = 1024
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


def decoder_attention(config: PretrainedConfig, attention: str) -> str | dict[str, str]:
    """Returns an `attn_implementation` that applies `attention` only to the language model.

    Given a plain name, transformers would also switch the vision and audio towers. They do not
    train, and may not support that backend.
    """
    text = config.get_text_config()
    parts = {key: getattr(config, key, None) for key in config.sub_configs}
    keys = [
        key for key, part in parts.items() if part is not None and part.get_text_config() is text
    ]
    # The empty key stands for the model as a whole.
    return dict.fromkeys(["", *keys], attention) if keys else attention


def set_attention(model: PreTrainedModel, attention: str) -> None:
    """Switches the language model to another attention backend. Towers keep their own."""
    model.set_attn_implementation(decoder_attention(model.config, attention))


def is_packed(policy: PreTrainedModel) -> bool:
    return attention_of(policy) in (PACKED, SHARED_PROMPTS)


def shares_prompts(policy: PreTrainedModel) -> bool:
    return attention_of(policy) == SHARED_PROMPTS
