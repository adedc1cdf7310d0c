"""Differentiates a function of the output head's logits, one block of positions at a time."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from rlzoo.models.vocabulary import Head, HeadSettings


class Block(NamedTuple):
    """A block of token positions, and a function that summarizes their distributions.

    The function reduces each next-token distribution to a few values.
    """

    positions: Tensor  # [m] int64
    # Maps the block's [positions, hidden size] hidden states and the output head to [positions,
    # ...] float32 values.
    reduce: Callable[[Tensor, Head], Tensor]


class Blockwise(torch.autograd.Function):
    """Computes the values of all blocks, [M, *shape] float32. Its backward recomputes each block.

    The forward pass builds no autograd graph for the blocks.

    All memory of a block is freed before the next block. With `torch.utils.checkpoint`, the small
    graph nodes of each block would survive, and keep glibc from reusing the logits' memory between
    them. On a CPU that costs gigabytes for 1,000 tokens.
    """

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        settings: HeadSettings,
        blocks: Sequence[Block],
        shape: tuple[int, ...],
    ) -> Tensor:
        ctx.arguments = settings, blocks
        ctx.save_for_backward(hidden, weight, bias)
        head = Head(weight, bias, *settings).part(slice(None))
        values = hidden.new_zeros((len(hidden), *shape), dtype=torch.float32)
        for positions, reduce in blocks:
            values[positions] = reduce(hidden[positions], head)
        return values

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_values: Tensor) -> tuple[Tensor | None, ...]:
        hidden, weight, bias = ctx.saved_tensors
        settings, blocks = ctx.arguments
        if not torch._C._autograd._get_current_graph_task_keep_graph():
            # The autograd graph survives into the next forward pass, and `ctx.arguments` would keep
            # the heads' weights in memory until then.
            del ctx.arguments
        weight = weight.detach().requires_grad_(ctx.needs_input_grad[1])
        bias = None if bias is None else bias.detach().requires_grad_(ctx.needs_input_grad[2])
        head = Head(weight, bias, *settings)
        grad_hidden = torch.zeros_like(hidden)
        grad_weight: Tensor | None = None
        grad_bias: Tensor | None = None
        for positions, reduce in reversed(blocks):
            states = hidden[positions].requires_grad_()
            with torch.enable_grad():
                values = reduce(states, head)
            torch.autograd.backward(values, grad_values[positions])
            assert states.grad is not None
            grad_hidden[positions] = states.grad
            grad_weight = move_gradient(weight, grad_weight)
            grad_bias = move_gradient(bias, grad_bias)
        return grad_hidden, grad_weight, grad_bias, None, None, None


def move_gradient(parameter: Tensor | None, total: Tensor | None) -> Tensor | None:
    """Adds a parameter's gradient to a float32 total, clears `.grad`, and returns the total.

    A total in bfloat16 would round away more of each block the larger it grows.
    """
    if parameter is None or parameter.grad is None:
        return total
    gradient = parameter.grad
    parameter.grad = None
    return gradient.float() if total is None else total.add_(gradient)
