"""The output head: logits of a model family, and the softmax over the vocabulary in tiles.

rlzoo calls backbone and head separately, so that the [tokens, V] logits never exist at once. Some
families transform the output of the head: Gemma 2 caps it, Cohere and Granite scale it. Their
config.json says so, and `rlzoo.models.checks` compares the result with the model's own `forward`.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn
from transformers import PretrainedConfig, PreTrainedModel

from rlzoo.models.cpu import MIN_WIDTH, onednn_linear, prefers_onednn
from rlzoo.models.gather import HALF, full_shape

CAPS = ("final_logit_softcapping", "logits_soft_cap", "output_logit_soft_cap")
FACTORS = ("logit_scale", "lm_head_multiplier")  # multiply the logits
DIVISORS = ("logits_scaling",)  # divide the logits, or the hidden states before the head
MULTIPLIED = ("hyperclovax",)  # families whose DIVISORS are factors
UNUSED = {"mpt": ("logit_scale",)}  # keys of a family that transformers does not use

# float32 elements of a tile: 8 MiB fit into a CPU's cache, 256 MiB keep a GPU busy
TILE_ELEMENTS = {"cpu": 2**21, "cuda": 2**26}
MAX_STORED_LOGITS = 2**28  # elements, 1 GiB; the backward pass recomputes more than that
CAST_ROWS = 4096  # rows of a head that `float32_product` casts at once if it has no kernel


class LogitTransform(NamedTuple):
    """Elementwise cap * tanh(scale * z / cap) of the head's output z; scale * z without a cap."""

    scale: float = 1.0
    cap: float | None = None

    def __call__(self, raw: Tensor) -> Tensor:
        logits = raw if self.scale == 1.0 else raw * self.scale
        return logits if self.cap is None else (logits / self.cap).tanh() * self.cap

    def slope(self, logits: Tensor) -> Tensor | float:
        """Derivative of the logits with respect to the head's output, as a function of `logits`."""
        if self.cap is None:
            return self.scale
        return self.scale * (1 - (logits / self.cap).square())


PLAIN = LogitTransform()


def transform_of(policy: PreTrainedModel) -> LogitTransform:
    """The logit transform in a model's configuration; PLAIN for a module without one."""
    config = getattr(policy, "config", None)
    if not isinstance(config, PretrainedConfig):
        return PLAIN
    config = config.get_text_config()
    scale = 1.0
    divides = config.model_type not in MULTIPLIED
    for key in (*FACTORS, *DIVISORS):
        value = getattr(config, key, None)
        if value is not None and key not in UNUSED.get(config.model_type, ()):
            scale *= 1 / value if key in DIVISORS and divides else value
    caps = [cap for key in CAPS if (cap := getattr(config, key, None)) is not None]
    return LogitTransform(float(scale), float(caps[0]) if caps else None)


def backbone_of(policy: PreTrainedModel) -> nn.Module:
    """The part of a causal language model that computes its last hidden states."""
    base = policy.base_model
    if base is policy:  # base_model_prefix names no attribute, as in Llama 4
        base = getattr(policy, "model", policy)
    return base


def hidden_size(head: nn.Module) -> int:
    """D of the hidden states that a head takes, also if its weight is sharded."""
    return getattr(head, "in_features", None) or full_shape(head.get_parameter("weight"))[-1]


def vocabulary_size(head: nn.Module) -> int:
    """V of the logits that a head returns, also if its weight is sharded."""
    return getattr(head, "out_features", None) or full_shape(head.get_parameter("weight"))[0]


def wants_float32_head(head_dtype: str, on_gpu: bool) -> bool:
    """Returns whether logits leave the head in float32, for a value of the setting `head_dtype`."""
    return head_dtype == "float32" or (head_dtype == "auto" and on_gpu)


def use_float32_output(head: nn.Module, enabled: bool) -> None:
    """Sets whether rlzoo takes a head's logits in float32, or rounded as the layer returns them,
    which is the default. The model's own `forward` does not change."""
    vars(head)["has_float32_output"] = enabled


def has_float32_output(head: nn.Module) -> bool:
    return bool(getattr(head, "has_float32_output", False))


class Tile(NamedTuple):
    """[m, v] logits over the temperature, as `values * scale`.

    Memory bandwidth limits every pass over logits. So the values stay as the head returns them,
    which may be in half precision, until one kernel casts, scales and shifts them.
    """

    values: Tensor
    scale: float  # > 0

    def scaled(self, values: Tensor) -> Tensor:
        """The float32 logits of some of the values."""
        return values.float() * self.scale

    def minus(self, offsets: Tensor, overwrite: bool = True) -> Tensor:
        """[m, v] float32 logits minus an offset for each row; may overwrite the values."""
        out = self.values if overwrite and self.values.dtype == offsets.dtype else None
        return torch.add(-offsets[:, None], self.values, alpha=self.scale, out=out)


class Head(NamedTuple):
    """The output head, or a part of its vocabulary, with everything that is applied to its output.

    `dtype` is that of the matrix products. With `float32_output`, the logits are not rounded to it.
    """

    weight: Tensor  # [V, D]
    bias: Tensor | None  # [V]
    dtype: torch.dtype
    temperature: float = 1.0  # divides the logits
    transform: LogitTransform = PLAIN
    float32_output: bool = False

    @classmethod
    def of(cls, module: nn.Module, temperature: float, transform: LogitTransform) -> Self:
        """The head of a linear layer, in the current precision: autocast's, or its own."""
        weight = module.get_parameter("weight")
        bias = getattr(module, "bias", None)
        dtype = product_dtype(weight)
        return cls(weight, bias, dtype, temperature, transform, has_float32_output(module))

    def part(self, indices: slice | Tensor) -> Self:
        """The head of some vocabulary indices, with its weights cast."""
        bias = None if self.bias is None else self.bias[indices].to(self.dtype)
        return self._replace(weight=self.weight[indices].to(self.dtype), bias=bias)

    def parts(self, blocks: Sequence[slice]) -> Iterator[tuple[slice, Self]]:
        """Slices of the vocabulary with their heads; these and their tiles have a bounded size.

        Args:
            blocks: the tokens of each tile.
        """
        longest = max((block.stop - block.start for block in blocks), default=1)
        side = max(1, longest, self.weight.shape[1])
        width = max(1, tile_elements(self.weight.device) // side)
        for columns in slices(len(self.weight), width):
            yield columns, self.part(columns)

    def output(self, hidden: Tensor) -> Tensor:
        """Returns the [m, v] output of the linear layer for hidden states in `dtype`."""
        if not (self.float32_output and self.dtype in HALF):
            return nn.functional.linear(hidden, self.weight, self.bias)
        weight = self.weight.to(self.dtype)
        output: Tensor = Float32Linear.apply(hidden, weight)  # type: ignore[no-untyped-call]
        return output if self.bias is None else output.add_(self.bias.to(self.dtype))

    def logits(self, hidden: Tensor) -> Tensor:
        """[m, v] float32 logits over the temperature."""
        logits = self.transform(self.output(hidden).float())
        return logits if self.temperature == 1 else logits.div_(self.temperature)

    def tile(self, hidden: Tensor) -> Tile:
        """`logits`, not yet cast and scaled unless they have a cap."""
        if self.transform.cap is not None:
            return Tile(self.logits(hidden), 1.0)
        if takes_onednn(hidden, self.weight):
            output = onednn_linear(hidden, self.weight, self.bias)
        else:
            output = self.output(hidden)
        return Tile(output, self.transform.scale / self.temperature)

    def slope(self, logits: Tensor) -> Tensor | float:
        """Derivative of `logits`, or of a tile's values, with respect to the output of the linear
        layer."""
        if self.transform.cap is None:
            return self.transform.scale / self.temperature
        return self.transform.slope(logits * self.temperature) / self.temperature


# The fields of a `Head` that follow its weight and bias.
HeadSettings = tuple[torch.dtype, float, LogitTransform, bool]


class Float32Linear(torch.autograd.Function):
    """`float32_product` with a derivative, which PyTorch lacks for a product with `out_dtype`.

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
    """Returns [m, v] float32 hidden @ weight.T of factors in half precision, without rounding it.

    A GPU multiplies in half precision and returns its float32 sums, as vLLM does with `head_dtype`.
    Other devices cast the factors, which gives the same numbers more slowly.
    """
    if has_out_dtype(hidden):
        return torch.mm(hidden, weight.T, out_dtype=torch.float32)
    states = hidden.float()
    return torch.cat([states @ rows.float().T for rows in weight.split(CAST_ROWS)], dim=1)


def has_out_dtype(like: Tensor) -> bool:
    """Returns whether products on a tensor's device take `out_dtype`, also for bfloat16."""
    return like.is_cuda and torch.cuda.get_device_capability(like.device) >= (8, 0)


def product_dtype(weight: Tensor) -> torch.dtype:
    """The dtype in which a linear layer with this weight computes, under autocast or not."""
    device = weight.device.type
    return torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else weight.dtype


def full_precision(like: Tensor) -> torch.autocast:
    """Context that disables autocast on the tensor's device."""
    return torch.autocast(like.device.type, enabled=False)


def takes_onednn(one: Tensor, other: Tensor) -> bool:
    """Whether a product with a part of a wide model's head, or with its hidden states, is faster
    with oneDNN."""
    return min(other.shape) >= MIN_WIDTH and prefers_onednn(one, other)


def add_product(total: Tensor, one: Tensor, other: Tensor) -> None:
    """total += one @ other. Of factors in half precision, a GPU adds the product as it has summed
    it, in float32; a CPU rounds it first."""
    if takes_onednn(one, other):
        total += onednn_linear(one, other.T, None)
    elif one.dtype == total.dtype:
        total.addmm_(one, other)
    elif has_out_dtype(total):
        torch.addmm(total, one, other, out_dtype=total.dtype, out=total)
    else:
        total += one @ other


def times(tile: Tensor, factor: Tensor | float, dtype: torch.dtype) -> Tensor:
    """tile * factor, rounded to a dtype by the same kernel; in place if the tile has it."""
    if not isinstance(factor, Tensor) and factor == 1:
        return tile.to(dtype)
    out = tile if tile.dtype == dtype else torch.empty_like(tile, dtype=dtype)
    return torch.mul(tile, factor, out=out)


def slices(length: int, width: int) -> list[slice]:
    """Cuts range(length) into slices of at most `width` and nearly equal length."""
    count = math.ceil(length / width)
    ends = [length * i // max(1, count) for i in range(count + 1)]
    return [slice(*pair) for pair in zip(ends, ends[1:], strict=False)]


def tile_elements(device: torch.device) -> int:
    return TILE_ELEMENTS.get(device.type, TILE_ELEMENTS["cuda"])


def square_side(device: torch.device) -> int:
    """Rows of a square tile; its matrix products are the fastest."""
    return math.isqrt(tile_elements(device))


def square_blocks(tokens: Tensor) -> list[slice]:
    """Slices of the tokens for nearly square tiles."""
    return slices(len(tokens), square_side(tokens.device))


class TokenIndex(NamedTuple):
    """Column of each token in a tile of logits."""

    column: Tensor  # [m, 1], clamped to the tile
    inside: Tensor  # [m, 1] bool, whether the token is in the tile

    @classmethod
    def of(cls, tokens: Tensor, columns: slice) -> Self:
        offset = tokens[:, None] - columns.start
        column = offset.clamp(0, columns.stop - columns.start - 1)
        return cls(column, column == offset)

    def read(self, tile: Tensor) -> Tensor:
        """[m] the tile's value at each token; 0 for tokens outside."""
        return torch.where(self.inside, tile.gather(1, self.column), 0)[:, 0]

    def write(self, tile: Tensor, values: Tensor | float) -> None:
        """Sets the tile at each token inside to a value, [m, 1] or one for all."""
        current = tile.gather(1, self.column)
        tile.scatter_(1, self.column, torch.where(self.inside, values, current).to(tile.dtype))


class RunningSoftmax:
    """Log-normalizer and entropy of M tokens, computed from one tile of logits after the other.

    The sums exclude each token itself. 1 - p is then no difference of nearly equal numbers if the
    policy is sure of its tokens.

    Attributes:
        max_logit: [M] largest logit so far.
        token_logits: [M] logit of the token itself.
        others: [M] sum of exp(logit - max_logit) over the other tokens of the vocabulary.
        moment: [M] sum of exp(logit - max_logit) * (logit - max_logit) over the same.
    """

    def __init__(self, tokens: Tensor) -> None:
        zeros = torch.zeros_like(tokens, dtype=torch.float32)
        self.others = zeros
        self.moment = zeros.clone()
        self.token_logits = zeros.clone()
        self.max_logit = torch.full_like(zeros, torch.finfo(torch.float32).min)

    def add(
        self, rows: slice, tile: Tile, index: TokenIndex, overwrite: bool = True
    ) -> tuple[Tensor, Tensor]:
        """Adds a tile.

        Args:
            overwrite: whether to use the tile's memory.

        Returns:
            [m, v] exp(logit - max_logit), 0 at each token itself; and the factor [m] that rescales
            the sums of earlier tiles to the new `max_logit`.
        """
        previous = self.max_logit[rows]
        others = self.others[rows]
        moment = self.moment[rows]
        max_logit = torch.maximum(previous, tile.scaled(tile.values.amax(-1)))
        shift = previous - max_logit
        decay = shift.exp()
        self.token_logits[rows] += tile.scaled(index.read(tile.values))
        logits = tile.minus(max_logit, overwrite)
        weights = logits.exp()
        index.write(weights, 0.0)
        self.moment[rows] = decay * (moment + shift * others) + logits.mul_(weights).sum(-1)
        self.others[rows] = decay * others + weights.sum(-1)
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
    """The softmax of M tokens, from one pass over the tiles.

    Args:
        hidden: [M, D] in the dtype of the products.
        tokens: [M].
        others_mean: [M, D] zeros or None. Becomes the mean row of the head over all tokens but the
            token itself, weighted with probability times slope.
        tiles: receives each tile, in order.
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
            weights, decay = softmax.add(rows, tile, index, overwrite=tiles is None)
            if others_mean is not None:
                others_mean[rows] *= decay[:, None]
                add_product(others_mean[rows], times(weights, slope, head.dtype), part.weight)
    if others_mean is not None:
        others_mean /= softmax.mass[:, None]
    return softmax


def hidden_gradient(hidden: Tensor, head: Head, tokens: Tensor) -> tuple[RunningSoftmax, Tensor]:
    """The softmax, and [M, D] float32 gradients of log-probs with respect to hidden states."""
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
    """[m, v] gradient with respect to the output of the linear layer, in the dtype of the
    products; overwrites the tile.

    With p the softmax, the gradient of log p is 1 - p at the token itself and -p elsewhere, and
    that of the entropy H is -p (log p + H).

    Args:
        grad_logprobs, grad_entropy: [m] gradient of the loss with respect to each token's score.
    """
    slope = head.slope(tile.values)
    pull = grad_logprobs[:, None]
    logprobs = tile.minus(log_norm)
    if grad_entropy is not None and entropy is not None:
        pull = pull + grad_entropy[:, None] * (logprobs + entropy[:, None])  # [m, v]
    probs = logprobs.exp_()
    prob, token_pull = (x.expand_as(probs).gather(1, index.column) for x in (probs, pull))
    at_token = grad_logprobs[:, None] - prob * token_pull  # in float32: the terms nearly cancel
    if isinstance(slope, Tensor):
        probs = probs.mul_(slope)
        at_token = at_token * slope.gather(1, index.column)
        slope = 1.0
    gradient = times(probs, pull * -slope, head.dtype)
    index.write(gradient, at_token * slope)
    return gradient
