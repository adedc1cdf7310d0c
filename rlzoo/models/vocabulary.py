"""Computes the output head's logits and softmax in tiles, for each model family.

rlzoo calls backbone and head separately, so that the [tokens, V] logits need not exist at once.
They are computed in tiles: blocks of m tokens and v vocabulary entries. Some families scale or cap
the output of the head; see `rlzoo.models.logit_transform`.

On a GPU, the two passes over a tile are compiled; see `rlzoo.models.compiled`. Uncompiled code is
fastest if it changes tiles in place, and compiled code if it does not. `Tile.minus`, `times` and
`TokenIndex.write` have both forms.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from rlzoo.models.compiled import kernel
from rlzoo.models.cpu import MIN_WIDTH, onednn_linear, prefers_onednn
from rlzoo.models.gather import HALF, full_shape
from rlzoo.models.logit_transform import PLAIN, LogitTransform

# The number of float32 elements in a tile of logits. 8 MiB fit into a CPU's cache, and 256 MiB keep
# a GPU busy.
TILE_ELEMENTS = {"cpu": 2**21, "cuda": 2**26}
# On a GPU, the vocabulary is cut at multiples of this many entries, to fill the blocks in which
# matrix kernels work.
TILE_ALIGNMENT = 128
# Fast tensor core kernels need matrix rows of a multiple of 16 bytes: 8 half-precision values.
TENSOR_CORE_MULTIPLE = 8
# The compiled passes are tuned for a tile of this many tokens and vocabulary entries.
TYPICAL_TILE = (4096, 8192)
# The logits may be stored for the backward pass if there are at most this many (1 GiB). If there
# are more, they are never stored.
MAX_STORED_LOGITS = 2**28
# On devices that cannot multiply half-precision matrices with a float32 result, `float32_product`
# casts the output head's weight to float32. It casts this many rows at a time.
CAST_ROWS = 4096


def backbone_of(policy: PreTrainedModel) -> nn.Module:
    """Returns the part of a causal language model that computes its last hidden states."""
    base = policy.base_model
    # `base_model` is the policy itself if `base_model_prefix` names no attribute, as in Llama 4.
    if base is policy:
        base = getattr(policy, "model", policy)
    return base


def hidden_size(head: nn.Module) -> int:
    """Returns the size D of a head's input, even if its weight is sharded."""
    return getattr(head, "in_features", None) or full_shape(head.get_parameter("weight"))[-1]


def vocabulary_size(head: nn.Module) -> int:
    """Returns the size V of a head's output, even if its weight is sharded."""
    return getattr(head, "out_features", None) or full_shape(head.get_parameter("weight"))[0]


def wants_float32_head(head_dtype: str, on_gpu: bool) -> bool:
    """Returns whether a value of the setting `head_dtype` asks for float32 logits."""
    return head_dtype == "float32" or (head_dtype == "auto" and on_gpu)


def use_float32_output(head: nn.Module, enabled: bool) -> None:
    """Sets whether rlzoo computes a head's logits in float32, without rounding them.

    By default they are rounded as the layer returns them. The model's own `forward` does not
    change.
    """
    vars(head)["has_float32_output"] = enabled


def has_float32_output(head: nn.Module) -> bool:
    return bool(getattr(head, "has_float32_output", False))


class Tile(NamedTuple):
    """A [positions, vocabulary slice] block of logits, divided by the temperature.

    The logits are `values * scale`. The comments in this module write a tile's shape as [m, v].

    Memory bandwidth limits every pass over logits. So the values stay as the head returns them,
    which may be in half precision, until one kernel casts, scales and shifts them.
    """

    values: Tensor
    scale: float  # > 0

    def scaled(self, values: Tensor) -> Tensor:
        """Converts entries taken from this tile's `values` to float32 logits."""
        return values.float() * self.scale

    def minus(self, offsets: Tensor, overwrite: bool = True) -> Tensor:
        """Returns the tile's float32 logits minus one offset per token position.

        The result is [positions, vocabulary slice]. It may overwrite `self.values`.
        """
        if torch.compiler.is_compiling():
            return self.scaled(self.values) - offsets[:, None]
        out = self.values if overwrite and self.values.dtype == offsets.dtype else None
        return torch.add(-offsets[:, None], self.values, alpha=self.scale, out=out)


class Head(NamedTuple):
    """The output head's weights, with the temperature and logit transform to apply.

    It may cover only a slice of the vocabulary.

    `dtype` is the dtype of the matrix products. With `float32_output`, the logits are not rounded
    to it.
    """

    weight: Tensor  # [V, D]
    bias: Tensor | None  # [V]
    dtype: torch.dtype
    temperature: float = 1.0  # divides the logits
    transform: LogitTransform = PLAIN
    float32_output: bool = False

    @classmethod
    def of(cls, module: nn.Module, temperature: float, transform: LogitTransform) -> Self:
        """Returns the `Head` of a linear layer, in autocast's dtype or else the layer's own."""
        weight = module.get_parameter("weight")
        bias = getattr(module, "bias", None)
        dtype = product_dtype(weight)
        return cls(weight, bias, dtype, temperature, transform, has_float32_output(module))

    def part(self, indices: slice | Tensor) -> Self:
        """Returns the head restricted to some vocabulary indices, with weights cast to `dtype`."""
        bias = None if self.bias is None else self.bias[indices].to(self.dtype)
        return self._replace(weight=self.weight[indices].to(self.dtype), bias=bias)

    def parts(self, blocks: Sequence[slice]) -> Iterator[tuple[slice, Self]]:
        """Splits the vocabulary into slices; yields each slice with a `Head` for that slice.

        The slices are narrow enough to bound the size of each part and of its tiles. On a GPU, they
        are also aligned for tensor cores.

        Args:
            blocks: the slices of tokens for which tiles will be computed.
        """
        longest = max((block.stop - block.start for block in blocks), default=1)
        side = max(1, longest, self.weight.shape[1])
        width = max(1, tile_elements(self.weight.device) // side)
        split = slices if self.weight.is_cpu else aligned_slices
        for columns in split(len(self.weight), width):
            yield columns, self.part(columns)

    def output(self, hidden: Tensor) -> Tensor:
        """Applies the output head; returns [tokens, vocabulary].

        `hidden` must already be in `self.dtype`.
        """
        if not (self.float32_output and self.dtype in HALF):
            return nn.functional.linear(hidden, self.weight, self.bias)
        weight = self.weight.to(self.dtype)
        output: Tensor = Float32Linear.apply(hidden, weight)  # type: ignore[no-untyped-call]
        return output if self.bias is None else output.add_(self.bias.to(self.dtype))

    def logits(self, hidden: Tensor) -> Tensor:
        """Returns float32 logits divided by the temperature, [tokens, vocabulary]."""
        logits = self.transform(self.output(hidden).float())
        return logits if self.temperature == 1 else logits.div_(self.temperature)

    def tile(self, hidden: Tensor) -> Tile:
        """Computes the logits of some hidden states as a `Tile`.

        The cast to float32 and the scaling are deferred, unless the logits are soft-capped.
        """
        if self.transform.cap is not None:
            return Tile(self.logits(hidden), 1.0)
        if takes_onednn(hidden, self.weight):
            output = onednn_linear(hidden, self.weight, self.bias)
        else:
            output = self.output(hidden)
        return Tile(output, self.transform.scale / self.temperature)

    def slope(self, logits: Tensor) -> Tensor | float:
        """Returns the derivative of the logits with respect to the linear layer's output.

        The argument is the result of `logits`, or the values of a tile.
        """
        if self.transform.cap is None:
            return self.transform.scale / self.temperature
        return self.transform.slope(logits * self.temperature) / self.temperature


# The types of a `Head`'s fields other than its weight and bias, in order.
HeadSettings = tuple[torch.dtype, float, LogitTransform, bool]


class Float32Linear(torch.autograd.Function):
    """A differentiable `float32_product`.

    PyTorch has no derivative for a matrix product with `out_dtype`.

    The backward pass rounds the gradient of the output, so its products are in half precision too.
    """

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(hidden, weight)
        with full_precision(hidden):
            return float32_product(hidden, weight)

    @staticmethod
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, Tensor | None]:
        hidden, weight = ctx.saved_tensors
        gradient = grad_output.to(weight.dtype)
        grad_hidden = gradient @ weight if ctx.needs_input_grad[0] else None
        grad_weight = gradient.T @ hidden if ctx.needs_input_grad[1] else None
        return grad_hidden, grad_weight


def float32_product(hidden: Tensor, weight: Tensor) -> Tensor:
    """Computes `hidden @ weight.T` from half-precision inputs, with a float32 result.

    The result is not rounded to half precision. Its shape is [tokens, vocabulary].

    A GPU multiplies in half precision and returns its float32 sums, as vLLM does with `head_dtype`.
    A device that cannot do so casts the factors, which gives the same numbers more slowly.
    """
    if has_out_dtype(hidden):
        return torch.mm(hidden, weight.T, out_dtype=torch.float32)
    states = hidden.float()
    return torch.cat([states @ rows.float().T for rows in weight.split(CAST_ROWS)], dim=1)


def has_out_dtype(factor: Tensor) -> bool:
    """Returns whether `torch.mm` supports `out_dtype` for a half-precision factor.

    Every GPU does for float16. For bfloat16, it needs compute capability 8.0 or higher.
    """
    if not factor.is_cuda:
        return False
    is_float16 = factor.dtype == torch.float16
    return is_float16 or torch.cuda.get_device_capability(factor.device) >= (8, 0)


def product_dtype(weight: Tensor) -> torch.dtype:
    """Returns the dtype in which a linear layer with this weight computes, given autocast."""
    device = weight.device.type
    return torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else weight.dtype


def full_precision(like: Tensor) -> torch.autocast:
    """Returns a context that disables autocast on the tensor's device."""
    return torch.autocast(like.device.type, enabled=False)


def takes_onednn(one: Tensor, other: Tensor) -> bool:
    """Returns whether to use oneDNN for a matrix product of the output head, for speed on a CPU.

    `other` is usually a part of the head's weight, or hidden states. Only a model with a large
    hidden size gains from oneDNN.
    """
    return min(other.shape) >= MIN_WIDTH and prefers_onednn(one, other)


def add_product(total: Tensor, one: Tensor, other: Tensor) -> None:
    """Adds `one @ other` to `total` in place.

    The product of half-precision factors is added unrounded, in float32, if the device supports
    that (see `has_out_dtype`). Otherwise it is rounded first.
    """
    if takes_onednn(one, other):
        total += onednn_linear(one, other.T, None)
    elif one.dtype == total.dtype:
        total.addmm_(one, other)
    elif has_out_dtype(one):
        torch.addmm(total, one, other, out_dtype=total.dtype, out=total)
    else:
        total += one @ other


def times(tile: Tensor, factor: Tensor | float, dtype: torch.dtype) -> Tensor:
    """Returns `tile * factor` in `dtype`, overwriting `tile` if it already has that dtype.

    It takes a single kernel.
    """
    if torch.compiler.is_compiling():
        return (tile * factor).to(dtype)
    if not isinstance(factor, Tensor) and factor == 1:
        return tile.to(dtype)
    out = tile if tile.dtype == dtype else torch.empty_like(tile, dtype=dtype)
    return torch.mul(tile, factor, out=out)


def slices(length: int, width: int) -> list[slice]:
    """Cuts range(length) into slices of nearly equal size, each at most `width` long."""
    count = math.ceil(length / width)
    ends = [length * i // max(1, count) for i in range(count + 1)]
    return [slice(*pair) for pair in zip(ends, ends[1:], strict=False)]


def aligned_slices(length: int, width: int) -> list[slice]:
    """Cuts range(length) like `slices`, but at multiples of `TILE_ALIGNMENT` if `width` allows it.

    If `length` is not a multiple of `TENSOR_CORE_MULTIPLE`, like GPT-2's 50,257 tokens, the few
    remaining entries get a slice of their own. Only that narrow slice then needs a slow kernel.
    """
    if width < TILE_ALIGNMENT:
        return slices(length, width)
    end = length - length % TENSOR_CORE_MULTIPLE
    groups = slices(math.ceil(end / TILE_ALIGNMENT), width // TILE_ALIGNMENT)
    aligned = [slice(x.start * TILE_ALIGNMENT, min(x.stop * TILE_ALIGNMENT, end)) for x in groups]
    return aligned if end == length else [*aligned, slice(end, length)]


def tile_elements(device: torch.device) -> int:
    return TILE_ELEMENTS.get(device.type, TILE_ELEMENTS["cuda"])


def square_side(device: torch.device) -> int:
    """Returns the side length of a square tile, the shape with the fastest matrix products."""
    return math.isqrt(tile_elements(device))


def square_blocks(tokens: Tensor) -> list[slice]:
    """Splits the token positions into slices, so that the tiles of logits are nearly square."""
    return slices(len(tokens), square_side(tokens.device))


class TokenIndex(NamedTuple):
    """The column of each sampled token in a tile of logits."""

    column: Tensor  # [positions] the token's column, clamped to the tile's range
    inside: Tensor  # [positions] bool, whether the token is in the tile

    @classmethod
    def of(cls, tokens: Tensor, columns: slice) -> Self:
        offset = tokens - columns.start
        column = offset.clamp(0, columns.stop - columns.start - 1)
        return cls(column, column == offset)

    def read(self, tile: Tensor) -> Tensor:
        """Returns the tile's value at each sampled token, [positions]; 0 if outside the tile."""
        return torch.where(self.inside, tile.gather(1, self.column[:, None])[:, 0], 0)

    def write(self, tile: Tensor, values: Tensor | float) -> Tensor:
        """Returns the tile with `values` at the sampled tokens that it includes.

        `values` is [positions, 1] or a scalar. The tile may be overwritten.
        """
        column = self.column[:, None]
        inside = self.inside[:, None]
        if torch.compiler.is_compiling():
            is_token = inside & (torch.arange(tile.shape[1], device=tile.device) == column)
            return torch.where(is_token, values, tile).to(tile.dtype)
        entries = torch.where(inside, values, tile.gather(1, column))
        return tile.scatter_(1, column, entries.to(tile.dtype))


@kernel(*TYPICAL_TILE)
def tile_sums(
    tile: Tile, index: TokenIndex, previous_max: Tensor, overwrite: bool, needs_weights: bool
) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    """Returns the new `max_logit` of a `RunningSoftmax`, and a tile's `others` and `moment`.

    The fourth result is that of `RunningSoftmax.add`.
    """
    max_logit = torch.maximum(previous_max, tile.scaled(tile.values.amax(-1)))
    logits = tile.minus(max_logit, overwrite)
    weights = index.write(logits.exp(), 0.0)
    moment = logits.mul_(weights).sum(-1)
    return max_logit, weights.sum(-1), moment, weights if needs_weights else None


class RunningSoftmax:
    """Accumulates the log-normalizer and entropy at M positions, one tile of logits at a time.

    The sums exclude each position's sampled token. So 1 - p need not be computed as a difference of
    nearly equal numbers when the policy is sure of its tokens.

    Attributes:
        max_logit: [M] largest logit so far.
        token_logits: [M] logit of the sampled token.
        others: [M] sum of exp(logit - max_logit) over the other tokens of the vocabulary.
        moment: [M] sum of exp(logit - max_logit) * (logit - max_logit) over those other tokens.
    """

    def __init__(self, tokens: Tensor) -> None:
        zeros = torch.zeros_like(tokens, dtype=torch.float32)
        self.others = zeros
        self.moment = zeros.clone()
        self.token_logits = zeros.clone()
        self.max_logit = torch.full_like(zeros, torch.finfo(torch.float32).min)

    def add(
        self,
        rows: slice,
        tile: Tile,
        index: TokenIndex,
        overwrite: bool = True,
        needs_weights: bool = False,
    ) -> tuple[Tensor | None, Tensor]:
        """Updates the running softmax sums of the positions `rows` with one tile of logits.

        Args:
            overwrite: whether the tile's memory may be reused.
            needs_weights: whether to return the weights. Compiled code otherwise never stores them.

        Returns:
            The [m, v] weights exp(logit - max_logit), with 0 at each sampled token, or None; and
            the [m] factor that rescales the sums of earlier tiles to the new `max_logit`.
        """
        previous = self.max_logit[rows]
        others = self.others[rows]
        moment = self.moment[rows]
        self.token_logits[rows] += tile.scaled(index.read(tile.values))
        max_logit, tile_others, tile_moment, weights = tile_sums(
            tile, index, previous, overwrite, needs_weights
        )
        shift = previous - max_logit
        decay = shift.exp()
        self.moment[rows] = decay * (moment + shift * others) + tile_moment
        self.others[rows] = decay * others + tile_others
        self.max_logit[rows] = max_logit
        return weights, decay

    @property
    def mass(self) -> Tensor:
        """[M] sum of exp(logit - max_logit) over the vocabulary."""
        return self.others + (self.token_logits - self.max_logit).exp()

    @property
    def log_norm(self) -> Tensor:
        return self.max_logit + self.mass.log()

    @property
    def entropy(self) -> Tensor:
        above = self.token_logits - self.max_logit
        return self.mass.log() - (self.moment + above.exp() * above) / self.mass


def softmax_of(
    hidden: Tensor,
    head: Head,
    tokens: Tensor,
    others_mean: Tensor | None = None,
    tiles: list[Tile] | None = None,
) -> RunningSoftmax:
    """Computes the softmax statistics of M tokens in one sweep over the tiles of logits.

    Args:
        hidden: [M, D] hidden states in `head.dtype`.
        tokens: [M].
        others_mean: [M, D] zeros to fill in, or None. It receives the sum of the head's rows over
            all tokens but the sampled one, weighted with probability times slope.
        tiles: a list to which each tile is appended, in order.
    """
    softmax = RunningSoftmax(tokens)
    blocks = square_blocks(tokens)
    for columns, part in head.parts(blocks):
        for rows in blocks:
            tile = part.tile(hidden[rows])
            if tiles is not None:
                tiles.append(tile)
            slope = 1.0 if others_mean is None else part.slope(tile.values)
            index = TokenIndex.of(tokens[rows], columns)
            weights, decay = softmax.add(
                rows, tile, index, overwrite=tiles is None, needs_weights=others_mean is not None
            )
            if others_mean is not None:
                assert weights is not None
                others_mean[rows] *= decay[:, None]
                add_product(others_mean[rows], times(weights, slope, head.dtype), part.weight)
    if others_mean is not None:
        others_mean /= softmax.mass[:, None]
    return softmax


def hidden_gradient(hidden: Tensor, head: Head, tokens: Tensor) -> tuple[RunningSoftmax, Tensor]:
    """Returns the softmax statistics, and the gradient of each token's log-prob.

    The gradient is taken with respect to the token's hidden state, and is [M, D] float32.
    """
    gradient = torch.zeros_like(hidden, dtype=torch.float32)
    softmax = softmax_of(hidden, head, tokens, gradient)
    token_slope = (softmax.others / softmax.mass) * head.slope(softmax.token_logits)
    token_rows = head.part(tokens).weight.float()
    return softmax, gradient.neg_().addcmul_(token_rows, token_slope[:, None])


def logit_gradient(
    head: Head,
    tile: Tile,
    index: TokenIndex,
    log_norm: Tensor,
    grad_logprobs: Tensor,
    grad_entropy: Tensor | None = None,
    entropy: Tensor | None = None,
) -> Tensor:
    """Returns the loss's gradient with respect to the LM head's output, for one tile.

    The gradient is [positions, vocabulary slice], in `head.dtype`.

    It may overwrite the tile.

    With p the softmax, the gradient of log p is 1 - p at the sampled token and -p elsewhere. The
    gradient of the entropy H is -p (log p + H).

    Args:
        grad_logprobs, grad_entropy: [m] gradient of the loss with respect to each token's score.
    """
    slope = head.slope(tile.values)
    slopes = slope if isinstance(slope, Tensor) else None
    return tile_gradient(
        tile, index, slopes, log_norm, grad_logprobs, grad_entropy, entropy, head.dtype
    )


@kernel(*TYPICAL_TILE)
def tile_gradient(
    tile: Tile,
    index: TokenIndex,
    slopes: Tensor | None,
    log_norm: Tensor,
    grad_logprobs: Tensor,
    grad_entropy: Tensor | None,
    entropy: Tensor | None,
    dtype: torch.dtype,
) -> Tensor:
    """Computes `logit_gradient`.

    Args:
        slopes: [m, v] `Head.slope` of soft-capped logits. That of other logits is `tile.scale`.
    """
    pull = grad_logprobs[:, None]
    logprobs = tile.minus(log_norm)
    if grad_entropy is not None and entropy is not None:
        pull = pull + grad_entropy[:, None] * (logprobs + entropy[:, None])  # [m, v]
    probs = logprobs.exp_()
    column = index.column[:, None]
    prob, token_pull = (x.expand_as(probs).gather(1, column) for x in (probs, pull))
    # The gradient at the sampled token is computed in float32, because it is the difference of two
    # nearly equal terms.
    at_token = grad_logprobs[:, None] - prob * token_pull
    if slopes is not None:
        probs = probs.mul_(slopes)
        at_token = at_token * slopes.gather(1, column)
    gradient = times(probs, pull * -tile.scale, dtype)
    return index.write(gradient, at_token * tile.scale)
