"""Forward passes without gradient that compute per-token scores, such as old log-probs."""

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, Self

import torch
from torch import Tensor
from torch.nn.functional import pad

from rlzoo.errors import UserError
from rlzoo.learning.episode_splitting import Entry, Piece, cuts_of, entry_rows, rollout_of
from rlzoo.learning.microbatching import microbatches
from rlzoo.types import NoSuchScore, RolloutBatch, Rollouts, collate
from rlzoo.types.conversion import as_float32, as_numbers, describe_result
from rlzoo.types.truncation import SamplingMask
from rlzoo.utils.ranks import all_gather, world

Scores = dict[str, Tensor]  # name -> [B, T]


def select_scores(
    names: Sequence[str],
    computed: Mapping[str, Tensor],
    forward: Callable[[], Scores],
    may_lack: bool = False,
) -> Scores:
    """Returns the per-token scores listed in `names`, such as log-probs, for a microbatch.

    Args:
        computed: scores that do not need the policy's forward pass.
        forward: runs the policy's forward pass; called only if another score is needed.
        may_lack: whether to omit a score that no pass computes, since the hook `add_scores` may
            supply it.

    Raises:
        NoSuchScore: nothing computes one of them.
    """
    scores = dict(computed)
    if not set(names) <= set(scores):
        policy_scores = forward()
        scores = {**policy_scores, "old_logprobs": policy_scores["logprobs"], **scores}
    for name in names:
        if name not in scores and not may_lack:
            raise NoSuchScore(
                f"The algorithm declares the score {name}, but nothing computes it. Available:"
                f" {', '.join(scores)}; NAME_logprobs of each model in `frozen`; the results of"
                " the algorithm's methods `score_batch` and `add_scores`."
            )
    return {name: scores[name] for name in names if name in scores}


def as_token_scores(values: object, name: str, source: str) -> Tensor:
    """Converts a hook's score of a microbatch to a tensor [B, T]. Floats become float32."""
    scores = as_numbers(values, f"{source}, as the score {name},")
    if scores.ndim < 2:
        raise UserError(
            f"{source} {describe_result(scores)} as the score {name}, but it must be a tensor"
            " [B, T], with the shape of batch.response_mask."
        )
    return as_float32(scores, keeps_discrete=True)


def check_width(scores: Tensor, name: str, batch: RolloutBatch) -> None:
    """Raises a UserError if a score has more positions than the responses have tokens."""
    shape = batch.response_mask.shape
    if scores.shape[1] > max(1, shape[1]):
        raise UserError(
            f"The score {name} has shape {list(scores.shape)}, but batch.response_mask has shape"
            f" {list(shape)}. Return one value for each response token, without the prompt."
        )


def scoring_batches(
    rollouts: Rollouts,
    indices: Sequence[int],
    max_tokens: int,
    padded: bool = True,
    may_split: bool = True,
) -> list[list[list[Entry]]]:
    """Splits rollouts into no-grad microbatches of at most `max_tokens` tokens, by rank.

    Every rank gets at least one, which may be empty. With `may_split`, a larger episode is split
    into its sequences. A rollout or sequence that is still too long exceeds the limit.
    """
    tokens = map(rollouts.num_tokens, range(len(rollouts)))
    prompts = rollouts.group_ids.tolist()
    units = [[i] for i in indices]
    cuts = cuts_of(rollouts, may_split)
    return microbatches(units, [*tokens], prompts, max_tokens, padded, world()[1], cuts)


def count_tokens(rollouts: Rollouts, batches: Sequence[Sequence[Sequence[Entry]]]) -> int:
    """Counts the tokens of no-grad microbatches. A prompt counts once per microbatch."""
    tokens = 0
    for batch in itertools.chain(*batches):
        rows = [sequence for row in entry_rows(rollouts, batch) for sequence in row.sequences()]
        tokens += sum(len(prompt.token_ids) for prompt in {row.input_key for row in rows})
        tokens += sum(len(row.response_ids) for row in rows)
    return tokens


@torch.no_grad()
def score_rollouts(
    rollouts: Rollouts,
    batches: Sequence[Sequence[Sequence[Entry]]],
    score_batch: Callable[[RolloutBatch], Scores],
    *,
    pad_token_id: int,
    on_progress: Callable[[int], None] = lambda n: None,
    finds_masks: bool = False,
) -> list[int]:
    """Computes per-token scores, such as log-probs, and stores them in `rollouts.scores`.

    Each rank scores a share of the rollouts, and then receives the scores of all ranks.

    Args:
        batches: the result of `scoring_batches`. Even an empty microbatch adds the names of the
            scores to `rollouts.scores`.
        score_batch: computes the scores of a microbatch.
        finds_masks: whether `score_batch` sets the microbatch's `sampling_mask`. These masks then
            replace those in `rollouts`.

    Returns:
        Indices of the rollouts that this rank scored. A split episode counts for the rank that
        scored its first sequence.
    """
    rank_scores: dict[str, dict[Entry, Tensor]] = {}
    rank_masks: list[dict[Entry, SamplingMask]] = []
    scored = list[int]()
    if finds_masks:
        rollouts.mask_ids = [None] * len(rollouts)
        rollouts.mask_counts = [None] * len(rollouts)
    for batch in batches[world()[0]]:
        rows = entry_rows(rollouts, batch)
        microbatch = collate(rows, pad_token_id)
        for name, scores in score_batch(microbatch).items():
            check_width(scores, name, microbatch)
            # The zip is not strict, since an empty microbatch has one dummy row.
            padded = zip(batch, rows, scores.cpu(), strict=False)
            rank_scores.setdefault(name, {}).update(
                {entry: values[: len(row.response_ids)].clone() for entry, row, values in padded}
            )
        if finds_masks and microbatch.sampling_mask is not None:
            masks = microbatch.sampling_mask.rows([len(row.response_ids) for row in rows])
            rank_masks.append(dict(zip(batch, masks, strict=True)))
        begun = [rollout_of(x) for x in batch if not (isinstance(x, Piece) and x.span.context)]
        scored += begun
        on_progress(len(begun))
    by_rank = all_gather({name: PackedScores.of(x) for name, x in rank_scores.items()})
    for name in dict.fromkeys(itertools.chain(*by_rank)):
        entries = (item for packed in by_rank if name in packed for item in packed[name].items())
        write_scores(rollouts, name, entries)
    if finds_masks:
        write_masks(rollouts, gather_masks(rank_masks, num_rounds=max(map(len, batches))))
    return scored


class PackedScores(NamedTuple):
    """A rank's per-token scores, joined into one tensor to send them to other ranks faster.

    Each tensor that ranks exchange has a fixed cost.
    """

    entries: list[Entry]
    sizes: list[int]
    values: Tensor

    @classmethod
    def of(cls, scores: Mapping[Entry, Tensor]) -> Self:
        tensors = [*scores.values()]
        return cls([*scores], [*map(len, tensors)], torch.cat(tensors or [torch.zeros(0)]))

    def items(self) -> Iterable[tuple[Entry, Tensor]]:
        return zip(self.entries, self.values.split(self.sizes), strict=True)


def write_scores(rollouts: Rollouts, name: str, scores: Iterable[tuple[Entry, Tensor]]) -> None:
    """Stores per-token scores, such as log-probs, in `rollouts.scores[name]`.

    Each tensor belongs to a whole rollout or to one sequence of an episode. The prompt tokens
    between the sequences of an episode get 0.
    """
    all_scores = rollouts.scores.setdefault(name, [torch.zeros(0)] * len(rollouts))
    for entry, values in scores:
        if isinstance(entry, Piece):
            size = len(rollouts.responses[entry.rollout])
            if len(all_scores[entry.rollout]) != size:
                all_scores[entry.rollout] = values.new_zeros(size, *values.shape[1:])
            all_scores[entry.rollout][entry.span.start : entry.span.stop] = values
        else:
            all_scores[entry] = values


def gather_masks(
    microbatch_masks: list[dict[Entry, SamplingMask]], num_rounds: int
) -> dict[Entry, SamplingMask]:
    """Returns the sampling masks of all ranks, and empties the list with those of this rank.

    The ranks exchange one microbatch per round. An exchange makes several copies, and the masks of
    a step can take gigabytes.
    """
    gathered: dict[Entry, SamplingMask] = {}
    for _ in range(num_rounds):
        masks = microbatch_masks.pop() if microbatch_masks else {}
        ids = PackedScores.of({entry: mask.ids for entry, mask in masks.items()})
        counts = PackedScores.of({entry: mask.counts for entry, mask in masks.items()})
        for rank_ids, rank_counts in all_gather((ids, counts)):
            counts_of = dict(rank_counts.items())
            gathered |= {entry: SamplingMask(x, counts_of[entry]) for entry, x in rank_ids.items()}
    return gathered


def write_masks(rollouts: Rollouts, masks: Mapping[Entry, SamplingMask]) -> None:
    """Stores sampling masks, each of a whole rollout or of one sequence of an episode."""
    all_ids = [*rollouts.mask_ids]
    all_counts = [*rollouts.mask_counts]
    for entry in sorted(masks, key=lambda x: x.span.start if isinstance(x, Piece) else 0):
        i = rollout_of(entry)
        ids, counts = masks[entry]
        if isinstance(entry, Piece):
            # The prompt tokens between the sequences of an episode get no mask.
            counts = pad(counts, (entry.span.start, len(rollouts.responses[i]) - entry.span.stop))
        earlier_ids = all_ids[i]
        earlier_counts = all_counts[i]
        all_ids[i] = ids if earlier_ids is None else torch.cat([earlier_ids, ids])
        all_counts[i] = counts if earlier_counts is None else earlier_counts + counts
    rollouts.mask_ids = all_ids
    rollouts.mask_counts = all_counts
