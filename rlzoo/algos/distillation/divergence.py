"""Divergence between the token distributions of a student and a teacher, over the vocabulary."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models.blockwise import Block
from rlzoo.models.distributions import block_slices, head_logprobs, reduce_distributions
from rlzoo.models.gather import gather_parameters
from rlzoo.models.logit_transform import transform_of
from rlzoo.models.vocabulary import Head, full_precision, has_float32_output, product_dtype
from rlzoo.types.conversion import as_numbers

Divergence = Literal["reverse", "forward", "mixed"]


class TeacherStates(NamedTuple):
    """A model's last hidden states at m positions, and the head that turns them into logits."""

    hidden: Tensor  # [m, D] last hidden states
    head: Head | None = None  # None means the policy's LM head


class Comparison(NamedTuple):
    """One teacher's hidden states for a microbatch, with the token positions that it scores."""

    positions: Tensor  # [m] int64, indices into the microbatch's response tokens
    # The teacher comes first, followed by any other models that the divergence reads.
    models: Sequence[TeacherStates]


def token_divergence(
    student: Tensor,
    teacher: Tensor,
    kind: Divergence = "reverse",
    top_k: int | None = None,
    top_k_of: Literal["teacher", "student"] = "teacher",
) -> Tensor:
    """Returns the divergence between student and teacher at each position, [M], in nats.

    "reverse" is KL(student || teacher), "forward" KL(teacher || student), and "mixed" half the sum
    of both distributions' KL to their mean (Jensen-Shannon; GKD, arXiv:2306.13649 with beta 1/2).

    Args:
        student, teacher: [M, V] log-probs.
        top_k: compares the k most likely tokens and the total probability of all others; None
            compares the full vocabulary. Without that total, the student could lower the reverse KL
            by moving probability to tokens that are not compared.
        top_k_of: which model determines the `top_k` tokens.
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
    """Keeps the log-probs of the k tokens in `top`, and merges all others into one entry.

    Returns [M, k + 1] log-probs.
    """
    chosen = logprobs.gather(-1, top)
    rest = (1 - chosen.exp().sum(-1, keepdim=True)).clamp(min=1e-6)
    return torch.cat([chosen, rest.log()], dim=-1)


def frozen_head(model: PreTrainedModel, temperature: float) -> Head:
    """Returns a frozen model's output head, gathered if it is sharded. All ranks must call it."""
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
    """Returns the student-teacher divergence at M token positions, [M], from hidden states.

    The result has a gradient for the policy.

    A position without a teacher gets 0.

    Logits are computed for one block of positions at a time, and again in the backward pass. So a
    teacher's head must be gathered beforehand: ranks have different numbers of positions, and would
    otherwise gather it in different orders. Models of a family may pad their heads to different
    sizes; tokens that one of the models lacks are left out.

    Args:
        hidden: [M, D] last hidden states of the policy.
        divergence: a function of the [m, V] log-probs of the policy and of each model in a
            `Comparison`.
    """
    split = partial(split_comparisons, comparisons, divergence)
    return reduce_distributions(policy, hidden, temperature, split)


def split_comparisons(
    comparisons: Sequence[Comparison], divergence: Callable[..., Tensor], head: Head
) -> Iterator[Block]:
    """Splits the token positions into blocks, so that few logits are in memory at a time."""
    for positions, models in comparisons:
        size = len((models[0].head or head).weight)
        for rows in block_slices(len(positions), size, head):
            teachers = [x._replace(hidden=x.hidden[rows]) for x in models]
            compare = partial(compare_block, models=teachers, divergence=divergence)
            yield Block(positions[rows], compare)


def compare_block(
    hidden: Tensor, head: Head, models: Sequence[TeacherStates], divergence: Callable[..., Tensor]
) -> Tensor:
    """Returns the policy-teacher divergence, [m] float32, for a block of m token positions."""
    size = min(len(head.weight), *(len((x.head or head).weight) for x in models))
    with full_precision(hidden):
        with torch.no_grad():
            teachers = [head_logprobs(x.head or head, x.hidden, size) for x in models]
        values = divergence(head_logprobs(head, hidden, size), *teachers)
    values = as_numbers(values, "token_divergence returned")
    if values.shape != (len(hidden),):
        raise UserError(
            f"token_divergence returned shape {list(values.shape)} for log-probs of shape"
            f" {[len(hidden), size]}. Return one value per position, for example with sum(-1)."
        )
    return values.float()
