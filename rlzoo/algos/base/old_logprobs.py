"""Decides where the old log-probs of a rollout step come from. There are three sources.

The engine's log-probs cost nothing. The step's first update can use its own forward pass, since the
weights have not changed yet. Later updates need a scoring pass before training, which is a forward
pass without gradient.
"""

from collections.abc import Collection
from typing import Literal, NamedTuple


class OldLogprobs(NamedTuple):
    """The source of one rollout step's old log-probs."""

    # Whether the loss and the advantages read the engine's log-probs in place of the trainer's.
    from_engine: bool
    # Whether the trainer computes its log-probs in a scoring pass before the updates.
    has_scoring_pass: bool
    # How many of the step's first updates take the trainer's log-probs from their own forward pass.
    num_unscored_updates: int


def choose_old_logprobs(
    *,
    setting: Literal["auto", "trainer", "engine"],
    engine_is_exact: bool,
    has_unknown_logprobs: bool,
    is_first_step: bool,
    read_scores: Collection[str],
    advantages_need_scores: bool,
    updates: int,
    passes: int,
    is_truncated: bool = False,
    has_custom_forward: bool = False,
) -> OldLogprobs:
    """Returns the cheapest source of old log-probs that the settings and the step allow.

    Args:
        setting: the value of `algo.old_logprobs`.
        engine_is_exact: whether the engine's log-probs are known to equal the trainer's.
        has_unknown_logprobs: whether the step has responses without engine log-probs.
        is_first_step: whether this is the first step that the run trains on.
        read_scores: the names of the per-token values that the algorithm reads.
        advantages_need_scores: whether the advantages depend on such values.
        updates, passes: the optimizer steps per pass over the responses, and the number of passes.
        is_truncated: whether the responses were sampled with top-k or top-p.
        has_custom_forward: whether the user's code overrides `policy_scores`.
    """
    prefers_engine = setting == "engine" or (setting == "auto" and engine_is_exact)
    from_engine = prefers_engine and not has_unknown_logprobs
    # The first step is always scored, to compare the trainer with the engine.
    if is_first_step or (advantages_need_scores and not from_engine):
        return OldLogprobs(from_engine, has_scoring_pass=True, num_unscored_updates=0)
    num_updates = updates * passes
    if is_truncated:
        # Sampling masks need the weights that sampled. The first update still has them, and finds
        # its own masks unless they are needed before or after it.
        is_only_reader = set(read_scores) <= {"old_logprobs"} and not advantages_need_scores
        finds_masks = is_only_reader and passes == 1 and not has_custom_forward
        has_scoring_pass = num_updates > 1 or not finds_masks
        return OldLogprobs(from_engine, has_scoring_pass, num_unscored_updates=int(finds_masks))
    if from_engine or "old_logprobs" not in read_scores or num_updates == 1:
        return OldLogprobs(from_engine, has_scoring_pass=False, num_unscored_updates=num_updates)
    # The first update's responses can skip the scoring pass, unless they train again in a later
    # pass, or need that pass for another score.
    skips_first = passes == 1 and len(read_scores) == 1
    return OldLogprobs(from_engine, has_scoring_pass=True, num_unscored_updates=int(skips_first))
