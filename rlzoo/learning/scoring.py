"""Passes without training, which compute per-token scores of rollouts on all ranks."""

import itertools
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from rlzoo.learning.microbatching import microbatches
from rlzoo.ranks import all_gather, world
from rlzoo.types import NoSuchScore, RolloutBatch, Rollouts, collate

Scores = dict[str, Tensor]  # name -> [B, T]


def select_scores(
    names: Sequence[str], computed: Mapping[str, Tensor], forward: Callable[[], Scores]
) -> Scores:
    """The scores of a microbatch that an algorithm declares.

    Args:
        computed: scores that do not need the policy's forward pass.
        forward: that pass; called only if another score is needed.

    Raises:
        NoSuchScore: nothing computes one of them.
    """
    scores = dict(computed)
    if not set(names) <= set(scores):
        policy_scores = forward()
        scores = {**policy_scores, "old_logprobs": policy_scores["logprobs"], **scores}
    for name in names:
        if name not in scores:
            raise NoSuchScore(
                f"The algorithm declares the score {name}, but nothing computes it. Available:"
                f" {', '.join(scores)}; NAME_logprobs of each model in `frozen`; the results of"
                " the algorithm's method `score_batch`."
            )
    return {name: scores[name] for name in names}


def scoring_batches(
    rollouts: Rollouts, indices: Sequence[int], max_tokens: int, padded: bool = True
) -> list[list[list[int]]]:
    """For each rank its microbatches of a pass without training, of at most `max_tokens` tokens.
    There is always one, which may be empty."""
    tokens = map(rollouts.num_tokens, range(len(rollouts)))
    prompts = rollouts.group_ids.tolist()
    units = [[i] for i in indices]
    return microbatches(units, [*tokens], prompts, max_tokens, padded, world()[1])


def count_tokens(rollouts: Rollouts, batches: Sequence[Sequence[Sequence[int]]]) -> int:
    """Tokens of a pass that computes each prompt of a microbatch once."""
    tokens = 0
    for batch in itertools.chain(*batches):
        rows = [sequence for row in rollouts.rows(batch) for sequence in row.sequences()]
        tokens += sum(len(prompt.token_ids) for prompt in {row.input_key for row in rows})
        tokens += sum(len(row.response_ids) for row in rows)
    return tokens


@torch.no_grad()
def score_rollouts(
    rollouts: Rollouts,
    batches: Sequence[Sequence[Sequence[int]]],
    score_batch: Callable[[RolloutBatch], Scores],
    *,
    pad_token_id: int,
    on_progress: Callable[[int], None] = lambda n: None,
) -> list[int]:
    """Fills `rollouts.scores`. Every rank scores a part of the rollouts and gets all scores.

    Args:
        batches: see `scoring_batches`. An empty one gives `rollouts.scores` the names.
        score_batch: computes the scores of a microbatch.

    Returns:
        Indices of the rollouts that this rank scored.
    """
    rank_scores: dict[str, dict[int, Tensor]] = {}
    scored = list[int]()
    for batch in batches[world()[0]]:
        for name, scores in score_batch(collate(rollouts.rows(batch), pad_token_id)).items():
            rows = zip(batch, scores.cpu(), strict=False)  # an empty batch has one row
            rank_scores.setdefault(name, {}).update(
                {i: row[: len(rollouts.responses[i])].clone() for i, row in rows}
            )
        scored += batch
        on_progress(len(batch))
    for gathered in all_gather(rank_scores):
        for name, by_index in gathered.items():
            empty = [torch.zeros(0)] * len(rollouts)
            all_scores = rollouts.scores.setdefault(name, empty)
            for i, row in by_index.items():
                all_scores[i] = row
    return scored
