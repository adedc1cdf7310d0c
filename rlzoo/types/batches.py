"""The inputs of a loss: advantages, microbatches and updates."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from difflib import get_close_matches
from types import FrameType
from typing import TYPE_CHECKING, NamedTuple

from rlzoo.errors import UserError
from rlzoo.types.images import Images
from rlzoo.types.prompts import InputKey
from rlzoo.types.routes import Routes
from rlzoo.types.truncation import SamplingMask, Truncation, stack_masks
from rlzoo.types.turns import Span

if TYPE_CHECKING:
    import torch
    from torch import Tensor

# The name of an optional microbatch tensor that locates the training sequences within the rows. Its
# shape is [4, number of sequences]; see `Sequences`. The tensor is absent if every row is just a
# prompt followed by its response.
CUTS = "cuts"


class BatchRow(NamedTuple):
    """One prompt with one response, as `collate` takes it."""

    prompt_ids: Sequence[int]
    response_ids: Tensor  # [L] int64
    # Per-token values by name. Each is [L] float32, with one entry per response token, or a single
    # value for all tokens.
    tokens: Mapping[str, Tensor | float] = {}
    # [L] bool, one per response token: True if the policy generated it.
    generated: Tensor | None = None
    media_hash: str = ""  # hash of the prompt's images
    # The token ranges of the training sequences into which a multi-turn episode is split. Empty if
    # prompt and response form a single sequence.
    spans: tuple[Span, ...] = ()
    images: Images | None = None  # the prompt's images
    routes: Routes | None = None  # the experts that the engine chose
    # The top-k and top-p with which the response was sampled; None if it had neither.
    truncation: Truncation | None = None
    sampling_mask: SamplingMask | None = None  # the tokens that they kept, if known

    @property
    def fitting_routes(self) -> Routes | None:
        """The routes, cut to the response's length. None if the prompt has since been changed.

        A teacher's prompt has a hint, for example, with which the engine has chosen no experts.
        """
        if self.routes is None or len(self.routes.prompt) != len(self.prompt_ids):
            return None
        return self.routes._replace(response=self.routes.response[: len(self.response_ids)])

    @property
    def input_key(self) -> InputKey:
        """A key that is equal for rows with the same prompt; see `Prompt.input_key`."""
        return InputKey(tuple(self.prompt_ids), self.media_hash)

    def sequence(self, span: Span) -> BatchRow:
        """Returns one training sequence of a multi-turn episode as a separate row."""
        from torch import Tensor

        part = slice(span.start, span.stop)
        prompt_ids = self.prompt_ids
        if span.context is not None:
            prompt_ids = self.response_ids[span.context : span.start].tolist()
        tokens = {
            name: values[part] if isinstance(values, Tensor) and values.ndim else values
            for name, values in self.tokens.items()
        }
        generated = None if self.generated is None else self.generated[part]
        mask = self.sampling_mask and self.sampling_mask.cut(span.start, span.stop)
        return self._replace(
            prompt_ids=prompt_ids,
            response_ids=self.response_ids[part],
            tokens=tokens,
            generated=generated,
            spans=(),
            sampling_mask=mask,
        )

    def sequences(self) -> list[BatchRow]:
        """Returns a separate row for each training sequence in this row."""
        return [self.sequence(span) for span in self.spans] or [self]


class Sequences(NamedTuple):
    """The positions of a microbatch's training sequences in `input_ids`.

    Each field is an int64 tensor with one entry per sequence.
    """

    # The index of each sequence's first token in the flattened `input_ids`, ascending.
    starts: Tensor
    lengths: Tensor  # the number of tokens, prompt included
    prompt_lengths: Tensor
    # For each sequence, the index of the first sequence with the same prompt (`input_key`).
    prompt_rows: Tensor


class Credit(NamedTuple):
    """A result of `compute_advantages` with extra values, which the loss reads as `batch.NAME`.

    There they are [B, T] float32, and 0 off `batch.response_mask`. Booleans and integers also work
    where PyTorch needs their own type, as in `batch.NAME & mask` or as an index. Integers are exact
    up to 2**24.
    """

    # Either one advantage per response, [N], or one per token, N x [L].
    advantages: Tensor | Sequence[Tensor]
    # Extra values for the loss by name, such as the critic's returns. Each has one value per
    # response, [N], or one per token, N x [L].
    targets: Mapping[str, Tensor | Sequence[Tensor]] = {}


class NoSuchScore(UserError, AttributeError):
    """Raised if an algorithm reads a per-token value that is undeclared or never computed."""


class DeclaredScores(dict[str, list["Tensor"]]):
    """The dict that `compute_advantages` receives as `Rollouts.scores`.

    A missing key raises an error that says how to declare it.
    """

    def __missing__(self, name: str) -> list[Tensor]:
        raise NoSuchScore(
            f"The advantage computation reads rollouts.scores[{name!r}], which hasn't been computed"
            f' yet. Declare it in the algorithm\'s class: credit_scores = ("{name}",). If'
            " extend_rollouts attaches it, do so in every step. With replay=, the replayed files"
            " must contain it."
        )


class RolloutBatch:
    """A microbatch: the B responses of one forward pass, padded to T tokens.

    A loss usually reads these tensors, each [B, T].

    Attributes:
        weights: the weight of each token in the loss; 0 on padding and on the replies of tools.
        advantages: the advantage of each token.
        rewards: the response's reward before `shape_rewards`, repeated for each generated token.
        correct: bool, whether the response is correct, repeated for each generated token.
        response_ids: the token ids of the responses.
        response_mask: bool, True on the tokens that the policy generated.
        engine_logprobs: the log-probs of the tokens in the inference engine.

    There is also a [B, T] float32 tensor for each name in the algorithm's `scores`, such as
    `old_logprobs`, and in `Credit.targets`. Reading a score that was not computed raises an error,
    because a default of 0 would pass for a probability of 1.

    The inputs of the forward pass are `input_ids`, [B, S] with prompt and response in each row, and
    `prompt_lengths` and `response_lengths`, each [B].

    A row is usually a whole episode, even if the episode has several sequences; `read_sequences`
    finds them for a forward pass. An episode that is too long for one microbatch may be split, with
    one row for each of its sequences.

    A microbatch without responses has one row of weight 0, so that its loss has a gradient of 0.
    The class is not a dataclass, since Lightning's precision plugins cast the tensors of a
    dataclass to half precision.

    Raises:
        NoSuchScore: from reading a score that was not computed.
    """

    input_ids: Tensor  # [B, S] int64, prompt then response, padded on the right
    prompt_lengths: Tensor  # [B] int64
    # [B] int64, for each row the index of the first row with the same prompt (`input_key`).
    prompt_rows: Tensor
    response_lengths: Tensor  # [B] int64
    response_ids: Tensor  # [B, T] int64, padded on the right
    response_mask: Tensor  # [B, T] bool, tokens that the policy generated, end-of-sequence included
    weights: Tensor  # [B, T] float32 loss weights, 0 outside the response
    advantages: Tensor  # [B, T] float32
    # [B, T] float32, the inference engine's log-probs in nats
    engine_logprobs: Tensor
    ALWAYS = tuple(__annotations__)  # the names of the tensors above, which every microbatch has

    rewards: Tensor
    correct: Tensor
    # `old_logprobs`, `ref_logprobs` and `entropy` exist if the algorithm lists them in its
    # attribute `scores`.
    old_logprobs: Tensor
    ref_logprobs: Tensor
    entropy: Tensor

    # The images of each row's prompt, [B]. Empty if no row has an image.
    prompt_images: Sequence[Images | None] = ()
    # The experts that the engine chose for each row, [B], on the CPU. Empty if no row has routes.
    routes: Sequence[Routes | None] = ()
    # The top-k and top-p with which the responses were sampled; None if they had neither.
    truncation: Truncation | None = None
    # The tokens that they kept, on the CPU. If they are not known yet, `response_scores` finds
    # them, and stores them here.
    sampling_mask: SamplingMask | None = None

    def __init__(self, tensors: dict[str, Tensor], divisor: float) -> None:
        self.__dict__.update(tensors)
        # The summed loss is divided by this number: the weighted count of tokens or of responses,
        # depending on `aggregation`. It covers all microbatches and ranks of the optimizer step.
        self.divisor = divisor

    def __getattr__(self, name: str) -> Tensor:
        """Raises an error that explains how to declare a missing score."""
        if name.startswith("_"):
            # `copy` and `pickle` look up names with a leading underscore, and expect a plain
            # AttributeError.
            raise AttributeError(name)
        raise NoSuchScore(self._explain_missing(name, sys._getframe(1)))

    def _explain_missing(self, name: str, reader: FrameType) -> str:
        place = f"{reader.f_code.co_filename}, line {reader.f_lineno}"
        known = [*self.tensors(), "given_mask"]
        # Suggest a similar name for a typo, except for names that end in `_logprobs`, since those
        # always look alike.
        similar = [] if name.endswith("_logprobs") else get_close_matches(name, known, 1, 0.8)
        if similar:
            return f"batch.{name} does not exist ({place}). Did you mean batch.{similar[0]}?"
        computed = ", ".join(n for n in self.tensors() if n not in (*self.ALWAYS, CUTS)) or "none"
        return (
            f"The loss reads batch.{name} ({place}), which was not computed (computed scores:"
            f" {computed}). Declare it in the algorithm's `scores`, for example"
            ' scores = ("old_logprobs", "entropy"); algo.kl_coef > 0 declares ref_logprobs.'
        )

    def __repr__(self) -> str:
        shapes = (f"{name}={list(values.shape)}" for name, values in self.tensors().items())
        return f"{type(self).__name__}({', '.join(shapes)})"

    def tensors(self) -> dict[str, Tensor]:
        from torch import Tensor

        return {name: value for name, value in vars(self).items() if isinstance(value, Tensor)}

    @property
    def given_mask(self) -> Tensor:
        """[B, T] bool, True on tokens that the algorithm supplied and the policy did not sample.

        See `from_responses`.
        """
        given: Tensor | int = vars(self).get("given_tokens", 0)
        return self.response_mask & (given != 0)

    @property
    def has_cuts(self) -> bool:
        """Whether some row of `input_ids` is not simply a prompt followed by its response."""
        return CUTS in vars(self)

    def read_sequences(self) -> Sequences:
        import torch

        if self.has_cuts:
            return Sequences(*vars(self)[CUTS])
        count, width = self.input_ids.shape
        starts = torch.arange(0, count * width, width, device=self.input_ids.device)
        lengths = self.prompt_lengths + self.response_lengths
        return Sequences(starts, lengths, self.prompt_lengths, self.prompt_rows)

    def to(self, device: torch.device | str, **_: object) -> RolloutBatch:
        """Returns the microbatch on a device.

        Tensors of equal type and shape are copied together, since each copy to a GPU waits for the
        work before it.
        """
        import torch

        tensors = self.tensors()
        groups: dict[object, list[str]] = {}
        for name, tensor in tensors.items():
            if tensor.device != torch.device(device):
                groups.setdefault((tensor.device, tensor.dtype, tensor.shape), []).append(name)
        moved: dict[str, Tensor] = {}
        for names in groups.values():
            stacked = torch.stack([tensors[name] for name in names]).to(device)
            moved |= {name: stacked[i] for i, name in enumerate(names)}
        return self.replaced(**moved)

    def replaced(self, **tensors: Tensor) -> RolloutBatch:
        """Returns a copy of the microbatch with some tensors replaced."""
        from rlzoo.types.discrete import keep_mark

        old = self.tensors()
        new = {name: keep_mark(old.get(name), tensor) for name, tensor in tensors.items()}
        batch = type(self)(old | new, self.divisor)
        if self.prompt_images:
            batch.prompt_images = self.prompt_images
        if self.routes:
            batch.routes = self.routes
        if self.truncation:
            batch.truncation = self.truncation
            batch.sampling_mask = self.sampling_mask
        return batch

    def without_truncation(self) -> RolloutBatch:
        """Returns a copy of the microbatch whose log-probs cover the full vocabulary."""
        batch = self.replaced()
        batch.truncation = None
        batch.sampling_mask = None
        return batch

    def without_routes(self) -> RolloutBatch:
        """Returns a copy of the microbatch on which a model chooses its own experts."""
        batch = self.replaced()
        batch.routes = ()
        return batch


class EmptyStepBatch(RolloutBatch):
    """The microbatch of a rollout step without responses. Any missing tensor reads as zeros.

    `compute_advantages` has not run, so the names of the targets that the loss reads are unknown.
    All weights are 0 as well.

    `rlzoo.loop.memory_fit_check` also uses this class for its microbatches of random tokens, whose
    weights are 1.
    """

    def __getattr__(self, name: str) -> Tensor:
        if name.startswith("_"):
            raise AttributeError(name)
        from rlzoo.types.discrete import DiscreteFloats

        return self.weights.new_zeros(self.weights.shape).as_subclass(DiscreteFloats)


class Update:
    """The microbatches of one optimizer step on this rank. All ranks have equally many.

    Lightning's batch is an update, not a microbatch.

    Attributes:
        index: the update's position in its rollout step, from 0.
        last: whether the update is the last one of its rollout step.
        first_microbatch: the index of this part's first microbatch in the whole update, after
            `split`.
        is_last_part: False for every part of a split update but the last.
        repack: rebuilds the microbatches after the algorithm's `tokens_per_microbatch` has changed.
    """

    repack: Callable[[], list[RolloutBatch]] | None = None

    def __init__(
        self,
        microbatches: Sequence[RolloutBatch],
        index: int = 0,
        last: bool = False,
        first_microbatch: int = 0,
        is_last_part: bool = True,
    ) -> None:
        self.microbatches = list(microbatches)
        self.index = index
        self.last = last
        self.first_microbatch = first_microbatch
        self.is_last_part = is_last_part

    def to(self, *_: object, **__: object) -> Update:
        """Returns itself: each microbatch is moved to the device just before its forward pass."""
        return self

    def split(self) -> list[Update]:
        """Splits the update into several `Update`s with one microbatch each.

        Only the last can end the rollout step.
        """
        end = len(self.microbatches) - 1
        return [
            Update([batch], self.index, self.last and i == end, i, i == end)
            for i, batch in enumerate(self.microbatches)
        ]


def collate(
    rows: Sequence[BatchRow], pad_token_id: int = 0, divisor: float = 1.0, names: Iterable[str] = ()
) -> RolloutBatch:
    """Pads rows into a microbatch. An empty `rows` gives one fully masked dummy row.

    Args:
        divisor: the number by which the optimizer step's summed loss is divided; see
            `RolloutBatch.divisor`.
        names: per-token values that the microbatch has even if no row has them. The default of
            `weights` is 1 on the response, that of any other value 0.
    """
    import torch

    count = max(1, len(rows))
    width = max((len(row.response_ids) for row in rows), default=1)
    total = max((len(row.prompt_ids) + len(row.response_ids) for row in rows), default=2)
    # An episode may have no tokens at all, if the user's agent program never called the policy.
    total = max(1, total)
    row_names = (name for row in rows for name in row.tokens)
    per_token = dict.fromkeys(("weights", "advantages", "engine_logprobs", *names, *row_names))
    tensors = {name: torch.zeros(count, width) for name in per_token} | {
        "input_ids": torch.full((count, total), pad_token_id),
        "prompt_lengths": torch.ones(count, dtype=torch.long),
        "prompt_rows": torch.zeros(count, dtype=torch.long),
        "response_lengths": torch.zeros(count, dtype=torch.long),
        "response_ids": torch.full((count, width), pad_token_id),
        "response_mask": torch.zeros(count, width, dtype=torch.bool),
    }
    first_rows: dict[InputKey, int] = {}
    for i, row in enumerate(rows):
        start = len(row.prompt_ids)
        length = len(row.response_ids)
        tensors["prompt_rows"][i] = first_rows.setdefault(row.input_key, i)
        tensors["input_ids"][i, :start] = torch.tensor(row.prompt_ids)
        tensors["input_ids"][i, start : start + length] = row.response_ids
        tensors["prompt_lengths"][i] = start
        tensors["response_ids"][i, :length] = row.response_ids
        mask = torch.ones(length, dtype=torch.bool) if row.generated is None else row.generated
        tensors["response_lengths"][i] = length
        tensors["response_mask"][i, :length] = mask
        for name, values in {"weights": 1.0, **row.tokens}.items():
            tensors[name][i, :length] = values * mask
            if row.generated is not None:
                # A product with 0 does not remove NaN or infinity.
                tensors[name][i, :length].masked_fill_(mask.logical_not(), 0.0)
    if any(row.spans or not len(row.prompt_ids) for row in rows):
        tensors[CUTS] = torch.tensor(cut_rows(rows, total)).T.contiguous()
    batch = RolloutBatch(tensors, divisor)
    if any(row.images for row in rows):
        batch.prompt_images = [row.images for row in rows]
    if any(routes := [row.fitting_routes for row in rows]):
        batch.routes = routes
    if truncation := next((row.truncation for row in rows if row.truncation), None):
        batch.truncation = truncation
        masks = [x.sampling_mask.cut(0, len(x.response_ids)) for x in rows if x.sampling_mask]
        batch.sampling_mask = stack_masks(masks) if len(masks) == len(rows) else None
    return batch


def cut_rows(rows: Sequence[BatchRow], width: int) -> list[tuple[int, int, int, int]]:
    """Locates each training sequence in the rows, which are padded to `width` tokens.

    Returns the fields of `Sequences` for each sequence.
    """
    table: list[tuple[int, int, int, int]] = []
    first_rows: dict[InputKey, int] = {}
    for i, row in enumerate(rows):
        if not len(row.response_ids):
            continue
        # The index of the response's first token in the flattened `input_ids`.
        start = i * width + len(row.prompt_ids)
        for span in row.spans or [Span(None, 0, len(row.response_ids))]:
            sequence = row.sequence(span)
            prompt_length = len(sequence.prompt_ids)
            length = prompt_length + len(sequence.response_ids)
            prompt_row = first_rows.setdefault(sequence.input_key, len(table))
            table.append((start + span.start - prompt_length, length, prompt_length, prompt_row))
    # If the rows hold no sequence, return a one-token dummy sequence for the forward pass.
    return table or [(0, 1, 1, 0)]
