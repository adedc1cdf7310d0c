"""Computes the gradient norm of each response's log-likelihood, for the GVM sampler.

See arXiv:2505.02391 section 3.

The norm with respect to the output head has a closed form and needs no backward pass. With last
hidden states h_t, the head's output z_t, logits y_t = f(z_t) and
delta_t = (onehot(a_t) - softmax(y_t / tau)) / tau * f'(z_t), the gradient of sum_t log pi(a_t) is
sum_t delta_t h_t^T. Norms with respect to other parameters take a backward pass per response.
"""

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models.gather import is_partitioned
from rlzoo.models.logit_transform import PLAIN, LogitTransform
from rlzoo.models.logprobs import response_scores
from rlzoo.models.probe import repeatable
from rlzoo.models.truncation import truncated_head_norm
from rlzoo.models.vocabulary import (
    Head,
    RunningSoftmax,
    TokenIndex,
    add_product,
    full_precision,
    logit_gradient,
    product_dtype,
    slices,
    softmax_of,
    square_side,
)
from rlzoo.types import NormOf, Rollouts, collate
from rlzoo.types.truncation import Truncation
from rlzoo.utils.ranks import all_gather, world

# Gram matrices of shape [tokens, tokens] give the gradient norm of responses with up to
# `MAX_GRAM_LENGTH * hidden size` tokens. For longer responses, computing the gradient itself is
# cheaper.
MAX_GRAM_LENGTH = 2
# A Gram matrix is computed in blocks of this many rows, which skips most of its upper triangle.
GRAM_ROWS = 64


def outer_stacks(module: nn.Module) -> list[nn.ModuleList]:
    """Returns a module's lists of layers, without the lists inside a layer, such as its experts."""
    if isinstance(module, nn.ModuleList):
        return [module]
    return [stack for child in module.children() for stack in outer_stacks(child)]


def norm_parameters(policy: PreTrainedModel, norm_of: NormOf) -> list[nn.Parameter]:
    """Returns the trainable parameters in the part of the model that `norm_of` selects.

    Raises:
        UserError: they are sharded, or none of them is trained.
    """
    modules: dict[str, nn.Module] = {
        "embed_tokens": policy.get_input_embeddings(),
        "lm_head": policy.get_output_embeddings(),
        "full": policy,
    }
    if norm_of == "last_layer":
        # In some families, `get_decoder` returns the output head.
        stacks = outer_stacks(policy.get_decoder()) or outer_stacks(policy)
        modules["last_layer"] = max(stacks, key=len)[-1]
    parameters = [p for p in modules[norm_of].parameters() if p.requires_grad]
    if not parameters:
        problem = "these parameters are not trained (model.lora only trains adapters)"
    elif any(is_partitioned(p) or isinstance(p, DTensor) for p in parameters):
        problem = "this strategy shards the parameters"
    else:
        return parameters
    raise UserError(f"sampler.norm_of={norm_of}: {problem}. Set it to head.")


def backward_norms(
    policy: PreTrainedModel,
    rollouts: Rollouts,
    indices: Sequence[int],
    norm_of: NormOf,
    temperature: float,
) -> Tensor:
    """Returns each rollout's gradient norm, from one backward pass per sequence.

    The result is [len(indices)]: || d/d parameters sum_t log pi(a_t) ||_2. All ranks must call this
    function.
    """
    rank, world_size = world()
    parameters = norm_parameters(policy, norm_of)
    norms = dict[int, float]()
    for i in indices[rank::world_size]:
        sums: dict[int, Tensor] = {}  # summed gradients, by parameter index
        # A multi-turn episode can have several sequences. They run one at a time, since they may
        # not fit into one pass together.
        for row in rollouts.rows([i])[0].sequences():
            batch = collate([row]).to(parameters[0].device)
            # The policy that sampled the response has no dropout.
            with torch.enable_grad(), repeatable(policy):
                total = response_scores(policy, batch, temperature).logprobs.sum()
                grads = torch.autograd.grad(total, parameters, allow_unused=True)
            for k, grad in enumerate(grads):
                if grad is not None:
                    sums[k] = sums[k] + grad if k in sums else grad
        norms[i] = float(torch.stack([grad.float().norm() for grad in sums.values()]).norm())
    all_norms = {i: norm for part in all_gather(norms) for i, norm in part.items()}
    return torch.tensor([all_norms[i] for i in indices], dtype=torch.float32)


@torch.no_grad()
def head_gradient_norms(
    hidden: Sequence[Tensor],
    head_weight: Tensor,
    tokens: Sequence[Tensor],
    temperature: float,
    head_bias: Tensor | None = None,
    transform: LogitTransform = PLAIN,
    float32_output: bool = False,
    truncation: Truncation | None = None,
) -> Tensor:
    """Returns the norm of each response's log-likelihood gradient for the output head.

    The norm is || d/dW sum_t log pi(token_t) ||_2, and the result is [B] float32.

    W is the weight of the output head. Responses up to `MAX_GRAM_LENGTH` times the hidden size use
    the Gram form sum_{t,s} (delta_t . delta_s)(h_t . h_s), computed together with the softmax.
    Longer ones use the gradient itself. Both are exact. Under autocast, matrix products use
    autocast's precision. A tied head is treated as a separate matrix.

    Args:
        hidden: B x [T, D] last hidden states at the positions that predict the tokens.
        head_weight: [V, D].
        tokens: B x [T] int64.
        temperature: the sampling temperature; it divides the logits.
        head_bias: [V] or None. The norm does not include its gradient.
        transform: turns the head's output into the model's logits.
        float32_output: see `Head`.
        truncation: the top-k and top-p of pi, if it has any.
    """
    dtype = product_dtype(head_weight)
    head = Head(head_weight, head_bias, dtype, temperature, transform, float32_output)
    norms = torch.zeros(len(hidden), dtype=torch.float32, device=head_weight.device)
    if truncation is not None:
        for i, (states, ids) in enumerate(zip(hidden, tokens, strict=True)):
            norms[i] = truncated_head_norm(head, states, ids, truncation)
        return norms
    short = [i for i, h in enumerate(hidden) if h.shape[0] <= MAX_GRAM_LENGTH * h.shape[1]]
    with full_precision(head_weight):
        if short:
            norms[short] = gram_norms(head, [hidden[i] for i in short], [tokens[i] for i in short])
        for i in set(range(len(hidden))).difference(short):
            norms[i] = matrix_norm(head, hidden[i], tokens[i])
    return norms


def matrix_norm(head: Head, hidden: Tensor, tokens: Tensor) -> Tensor:
    """Returns one response's output-head gradient norm by computing the gradient itself.

    The gradient is computed in slices of the vocabulary.
    """
    states = hidden.to(head.dtype)
    ones = torch.ones_like(tokens, dtype=torch.float32)
    log_norm = softmax_of(states, head, tokens).log_norm
    norms = []
    for columns, part in head.parts([slice(0, len(tokens))]):
        index = TokenIndex.of(tokens, columns)
        delta = logit_gradient(part, part.tile(states), index, log_norm, ones)
        norms.append((delta.T @ states).float().norm())
    norm: Tensor = torch.stack(norms).norm()
    return norm


def gram_norms(head: Head, hidden: Sequence[Tensor], tokens: Sequence[Tensor]) -> Tensor:
    """Returns each response's output-head gradient norm, [B], computed from Gram matrices.

    It takes one sweep over the tiles of logits.

    Let q_t = 1 - p_t(a_t), and p'_t the softmax with 0 at the token itself. Then delta_t is
    (q_t onehot(a_t) - p'_t) f' / tau. The sums of p'_t . p'_s are updated with the softmax. No
    difference of nearly equal numbers occurs, even if the policy is sure of its tokens.
    """
    states = torch.cat(list(hidden)).to(head.dtype)
    ids = torch.cat(list(tokens))
    lengths = [len(t) for t in tokens]
    blocks = response_blocks(lengths, square_side(ids.device))
    grams = [ids.new_zeros(n, n, dtype=torch.float32) for n in lengths]
    softmax = RunningSoftmax(ids)
    for columns, part in head.parts([rows for rows, _ in blocks]):
        for rows, members in blocks:
            tile = part.tile(states[rows])
            index = TokenIndex.of(ids[rows], columns)
            slope = part.slope(tile.values)
            weights, decay = softmax.add(rows, tile, index, needs_weights=True)
            assert weights is not None
            if isinstance(slope, Tensor):
                weights *= slope
            sizes = [lengths[i] for i in members]
            pairs = zip(weights.to(head.dtype).split(sizes), decay.split(sizes), strict=True)
            for i, (response_weights, response_decay) in zip(members, pairs, strict=True):
                add_to_gram(grams[i], response_weights, response_decay)
    sums = (states, ids, softmax.log_norm, softmax.mass, softmax.others)
    by_response = zip(*(tensor.split(lengths) for tensor in sums), strict=True)
    return torch.stack(
        [gram_norm(head, gram, *parts) for gram, parts in zip(grams, by_response, strict=True)]
    )


def gram_norm(
    head: Head,
    gram: Tensor,
    states: Tensor,
    tokens: Tensor,
    log_norm: Tensor,
    mass: Tensor,
    others: Tensor,
) -> Tensor:
    """Returns one response's gradient norm from the sums that `gram_norms` has accumulated.

    Args:
        gram: [T, T] dot products of the softmax weights at each pair of positions; see
            `add_to_gram`.
        mass, others: [T] sums of the softmax weights with and without the token itself.
    """
    at_tokens = head.part(tokens)
    logits = at_tokens.logits(states)  # [T, T]: each token's logit at each position
    slope = at_tokens.slope(logits)
    same = tokens[:, None] == tokens
    probs = (logits - log_norm[:, None]).exp().masked_fill(same, 0)
    q = others / mass
    if isinstance(slope, Tensor):
        probs = probs * slope
        q = q * slope.diagonal()
    lower = gram.tril() / mass[:, None] / mass
    deltas = lower + lower.tril(-1).T - 2 * probs * q + same * q[:, None] * q
    states = states.float()
    norm = (deltas * (states @ states.T)).sum().clamp(min=0).sqrt()
    return norm if isinstance(slope, Tensor) else norm * slope


def add_to_gram(gram: Tensor, weights: Tensor, decay: Tensor) -> None:
    """Adds the contribution of one block of logits to a response's Gram matrix.

    The matrix is updated in blocks of rows, each only up to the diagonal.

    Args:
        gram: [T, T] sums over earlier tiles.
        weights: [T, v] exp(logit - max_logit), with 0 at each position's sampled token. They are
            multiplied by the slope of the logit transform unless that is constant.
        decay: [T] factor that rescales the earlier sums.
    """
    gram.mul_(decay[:, None]).mul_(decay)
    for rows in slices(len(weights), GRAM_ROWS):
        add_product(gram[rows, : rows.stop], weights[rows], weights[: rows.stop].T)


def response_blocks(lengths: Sequence[int], max_tokens: int) -> list[tuple[slice, list[int]]]:
    """Groups consecutive responses into blocks, each a (token slice, response indices) pair.

    Args:
        max_tokens: the most tokens in a block, unless a single response is longer.
    """
    blocks: list[tuple[slice, list[int]]] = []
    start = 0
    for i, length in enumerate(lengths):
        if blocks and start + length - blocks[-1][0].start <= max_tokens:
            rows, members = blocks.pop()
            blocks.append((slice(rows.start, start + length), [*members, i]))
        else:
            blocks.append((slice(start, start + length), [i]))
        start += length
    return blocks
