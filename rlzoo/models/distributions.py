"""Computes differentiable functions of whole next-token distributions in bounded memory.

The logits exist for one block of positions at a time, and the backward pass computes them again.
The top-k log-probs and the divergences of distillation are such functions.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from numbers import Integral
from typing import NamedTuple

import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models.blockwise import Block, Blockwise
from rlzoo.models.gather import as_forward, run_as_forward
from rlzoo.models.logit_transform import transform_of
from rlzoo.models.logprobs import response_hidden
from rlzoo.models.vocabulary import (
    Head,
    full_precision,
    slices,
    tile_elements,
    vocabulary_size,
)
from rlzoo.models.wrappers import inner_model
from rlzoo.types import RolloutBatch


class TopK(NamedTuple):
    """The k most likely tokens at each position, the most likely one first."""

    # [batch, response tokens, k] float32 log-probs, in nats
    logprobs: Tensor
    # [batch, response tokens, k] int64 token ids
    ids: Tensor


def response_top_k(
    policy: PreTrainedModel,
    batch: RolloutBatch,
    temperature: float,
    k: int,
    hidden: Tensor | None = None,
) -> TopK:
    """Returns the k most likely tokens at each position of a microbatch's responses.

    The logits of all positions are never in memory at once, not even in the backward pass. The
    function works with every strategy, and also for a frozen model or an additional trained one.

    Args:
        temperature: divides the logits. In an algorithm, pass `self.temperature`.
        hidden: [M, D] the result of `response_hidden`. If None, it is computed here.

    Returns:
        A named tuple with `logprobs`, which have a gradient, and `ids`. Each is [B, T, k], with the
        most likely token first, and 0 off `batch.response_mask`. The log-probs are normalized over
        the whole vocabulary.
    """
    policy = inner_model(policy)
    size = vocabulary_size(policy.get_output_embeddings())
    if not (isinstance(k, Integral) and 1 <= k <= size):
        raise UserError(
            f"response_top_k got k={k!r}. Pass an integer from 1 to the vocabulary size, {size}."
        )
    return run_as_forward(policy, _response_top_k, policy, batch, temperature, k, hidden)


def _response_top_k(
    policy: PreTrainedModel, batch: RolloutBatch, temperature: float, k: int, hidden: Tensor | None
) -> TopK:
    if hidden is None:
        hidden = response_hidden(policy, batch)
    positions = torch.arange(len(hidden), device=hidden.device)

    def split(head: Head) -> Iterator[Block]:
        # A rank without responses gets one empty block, so that its output head gets a gradient
        # too.
        for rows in block_slices(len(positions), len(head.weight), head) or [slice(0, 0)]:
            yield Block(positions[rows], partial(top_of_block, k=k))

    values = reduce_distributions(policy, hidden, temperature, split, shape=(2, k))  # [M, 2, k]
    padded = values.new_zeros(*batch.response_mask.shape, 2, k)
    padded[batch.response_mask] = values
    logprobs, ids = padded.unbind(-2)
    return TopK(logprobs, ids.long())


def top_of_block(hidden: Tensor, head: Head, k: int) -> Tensor:
    """Returns the top k log-probs and token ids, stacked as [positions, 2, k] float32.

    float32 represents the ids exactly.
    """
    with full_precision(hidden):
        logprobs, ids = head_logprobs(head, hidden, len(head.weight)).topk(k)
    return torch.stack([logprobs, ids.float()], dim=1)


def head_logprobs(head: Head, hidden: Tensor, size: int) -> Tensor:
    """Returns [positions, size] float32 log-probs over the first `size` vocabulary entries."""
    return head.part(slice(size)).logits(hidden.to(head.dtype)).log_softmax(-1)


def block_slices(num_positions: int, vocabulary: int, head: Head) -> list[slice]:
    """Splits token positions into blocks, to limit how many logits are computed at once.

    Each block has about `tile_elements` logits.
    """
    return slices(num_positions, max(1, tile_elements(head.weight.device) // vocabulary))


def reduce_distributions(
    model: PreTrainedModel,
    hidden: Tensor,
    temperature: float,
    split: Callable[[Head], Iterable[Block]],
    shape: tuple[int, ...] = (),
) -> Tensor:
    """Reduces each next-token distribution to a few values, in blocks of positions.

    The result is [M, *shape] float32. It has a gradient, and is 0 at positions that are in no
    block.

    Args:
        hidden: [M, D] last hidden states of the model.
        split: a function that returns the blocks. It receives the model's output head, whose
            weights the strategy has gathered.
    """
    module = model.get_output_embeddings()

    def reduce_all(states: Tensor) -> Tensor:
        head = Head.of(module, temperature, transform_of(model))
        values: Tensor = Blockwise.apply(  # type: ignore[no-untyped-call]
            states, head.weight, head.bias, head[2:], [*split(head)], shape
        )
        return values

    return as_forward(module, reduce_all, hidden)
