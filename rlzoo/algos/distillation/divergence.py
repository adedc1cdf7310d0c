"""Divergence between the token distributions of a student and a teacher, over the vocabulary."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models.gather import as_forward, gather_parameters
from rlzoo.models.vocabulary import (
    Head,
    HeadSettings,
    full_precision,
    has_float32_output,
    product_dtype,
    slices,
    tile_elements,
    transform_of,
)

Divergence = Literal["reverse", "forward", "mixed"]


class TeacherStates(NamedTuple):
    """What gives the distributions of a model at m positions."""

    hidden: Tensor  # [m, D] last hidden states
    head: Head | None = None  # None is the policy's own


class Comparison(NamedTuple):
    """The positions of a microbatch that have the same teacher."""

    positions: Tensor  # [m] int64, indices among its response tokens
    models: Sequence[TeacherStates]  # the teacher, and any others that the divergence reads


def token_divergence(
    student: Tensor,
    teacher: Tensor,
    kind: Divergence = "reverse",
    top_k: int | None = None,
    top_k_of: Literal["teacher", "student"] = "teacher",
) -> Tensor:
    """[M] divergence at each position, nats.

    "reverse" is KL(student || teacher), "forward" KL(teacher || student), and "mixed" half the sum
    of both distributions' KL to their mean (Jensen-Shannon; GKD, arXiv:2306.13649 with beta 1/2).

    Args:
        student, teacher: [M, V] log-probs.
        top_k: compares the k most likely tokens and the sum of all others; None compares the full
            vocabulary. Without that sum, the student could lower the reverse KL by moving
            probability to tokens that are not compared.
        top_k_of: whose most likely tokens these are.
    """
    if top_k is not None and top_k < student.shape[-1] - 1:
        ranked = teacher if top_k_of == "teacher" else student.detach()
        top = ranked.topk(top_k).indices
        student = keep_top(student, top)
        teacher = keep_top(teacher, top)
    if kind == "reverse":
        return (student.exp() * (student - teacher)).sum(-1)
    if kind == "forward":
        return (teacher.exp() * (teacher - student)).sum(-1)
    mean = torch.logaddexp(student, teacher) - 0.6931471805599453  # log 2
    halves = (x.exp() * (x - mean) for x in (student, teacher))
    return sum(halves, torch.zeros_like(mean)).sum(-1) / 2


def keep_top(logprobs: Tensor, top: Tensor) -> Tensor:
    """[M, k + 1] log-probs of k tokens and of all others together."""
    chosen = logprobs.gather(-1, top)
    rest = (1 - chosen.exp().sum(-1, keepdim=True)).clamp(min=1e-6)
    return torch.cat([chosen, rest.log()], dim=-1)


def frozen_head(model: PreTrainedModel, temperature: float) -> Head:
    """The output head of a frozen model, in full if ranks share it; collective."""
    module = model.get_output_embeddings()
    parameters = dict(gather_parameters(module.named_parameters()))
    weight = parameters["weight"]
    settings = product_dtype(weight), temperature, transform_of(model), has_float32_output(module)
    return Head(weight, parameters.get("bias"), *settings).part(slice(None))


def vocabulary_divergence(
    policy: PreTrainedModel,
    hidden: Tensor,
    comparisons: Sequence[Comparison],
    temperature: float,
    divergence: Callable[..., Tensor] = token_divergence,
) -> Tensor:
    """[M] divergences from hidden states, with gradient for the policy; 0 without a teacher.

    Logits exist for some positions at a time; the backward pass computes them again. That is why
    a teacher's head has to be full: ranks have different numbers of positions, and would gather
    it in different orders. Models of a family may pad their heads to different sizes; the tokens
    that one of them lacks are left out.

    Args:
        hidden: [M, D] last hidden states of the policy.
        divergence: takes [m, V] log-probs of the policy and of each model of a comparison.
    """
    module = policy.get_output_embeddings()

    def compare_all(states: Tensor) -> Tensor:
        head = Head.of(module, temperature, transform_of(policy))
        blocks = [*split_comparisons(comparisons, head)]
        values: Tensor = BlockDivergence.apply(  # type: ignore[no-untyped-call]
            states, head.weight, head.bias, head[2:], blocks, divergence
        )
        return values

    return as_forward(module, compare_all, hidden)


def split_comparisons(comparisons: Sequence[Comparison], head: Head) -> Iterator[Comparison]:
    """Blocks of positions whose logits have the size of a tile."""
    for positions, models in comparisons:
        size = len((models[0].head or head).weight)
        width = max(1, tile_elements(head.weight.device) // size)
        for rows in slices(len(positions), width):
            yield Comparison(positions[rows], [x._replace(hidden=x.hidden[rows]) for x in models])


class BlockDivergence(torch.autograd.Function):
    """`compare_block` of each block, which the backward pass computes again.

    No allocation outlasts its block. With `torch.utils.checkpoint` the small nodes of each graph
    would, and keep glibc from reusing the tiles between them: gigabytes for 1,000 tokens on a CPU.
    """

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        settings: HeadSettings,
        blocks: Sequence[Comparison],
        divergence: Callable[..., Tensor],
    ) -> Tensor:
        ctx.arguments = settings, blocks, divergence
        ctx.save_for_backward(hidden, weight, bias)
        head = Head(weight, bias, *settings).part(slice(None))
        values = hidden.new_zeros(len(hidden), dtype=torch.float32)
        for positions, models in blocks:
            values[positions] = compare_block(hidden[positions], head, models, divergence)
        return values

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_values: Tensor) -> tuple[Tensor | None, ...]:
        hidden, weight, bias = ctx.saved_tensors
        settings, blocks, divergence = ctx.arguments
        if not torch._C._autograd._get_current_graph_task_keep_graph():
            del ctx.arguments  # the graph lives on during the next pass, and would hold the heads
        weight = weight.detach().requires_grad_(ctx.needs_input_grad[1])
        bias = None if bias is None else bias.detach().requires_grad_(ctx.needs_input_grad[2])
        head = Head(weight, bias, *settings)
        grad_hidden = torch.zeros_like(hidden)
        grad_weight: Tensor | None = None
        grad_bias: Tensor | None = None
        for positions, models in reversed(blocks):
            states = hidden[positions].requires_grad_()
            with torch.enable_grad():
                values = compare_block(states, head, models, divergence)
            torch.autograd.backward(values, grad_values[positions])
            assert states.grad is not None
            grad_hidden[positions] = states.grad
            grad_weight = move_gradient(weight, grad_weight)
            grad_bias = move_gradient(bias, grad_bias)
        return grad_hidden, grad_weight, grad_bias, None, None, None


def move_gradient(parameter: Tensor | None, total: Tensor | None) -> Tensor | None:
    """Moves a parameter's gradient into a float32 total, and returns that.

    A total in bfloat16 would round away more of each block the larger it grows.
    """
    if parameter is None or parameter.grad is None:
        return total
    gradient = parameter.grad
    parameter.grad = None
    return gradient.float() if total is None else total.add_(gradient)


def compare_block(
    hidden: Tensor, head: Head, models: Sequence[TeacherStates], divergence: Callable[..., Tensor]
) -> Tensor:
    """[m] float32 divergences of the policy, with these hidden states and head, from a teacher."""
    size = min(len(head.weight), *(len((x.head or head).weight) for x in models))
    with full_precision(hidden):
        with torch.no_grad():
            teachers = [head_logprobs(x.head or head, x.hidden, size) for x in models]
        values = divergence(head_logprobs(head, hidden, size), *teachers)
    if values.shape != (len(hidden),):
        raise UserError(
            f"token_divergence returned the shape {list(values.shape)} for log-probs of the shape"
            f" {[len(hidden), size]}. Return a value for each position, as sum(-1) does."
        )
    return values.float()


def head_logprobs(head: Head, hidden: Tensor, size: int) -> Tensor:
    """[m, size] float32 log-probs over the first `size` tokens of a head."""
    return head.part(slice(size)).logits(hidden.to(head.dtype)).log_softmax(-1)
