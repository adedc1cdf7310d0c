"""Data that passes between the packages: prompts, rollouts, advantages, microbatches and updates.

Letters in shapes: P prompts, N rollouts of a rollout step, B rollouts of a microbatch, L tokens of
one response, T response tokens (padded), S prompt plus response tokens (padded), V vocabulary.

These modules import torch only within functions: checks of settings and data, and the verifier's
workers, start without it. Only `discrete` and `token_ids` need it at once, so the others do not
import those two at module level.

Begin with `rollouts.py`, then `batches.py`.
"""

from rlzoo.types.aliases import (
    NormOf,
    OptimizerFactory,
    Overridable,
    PolicyFactory,
    SchedulerFactory,
)
from rlzoo.types.batches import (
    BatchRow,
    Credit,
    DeclaredScores,
    EmptyStepBatch,
    NoSuchScore,
    RolloutBatch,
    Update,
    collate,
)
from rlzoo.types.episodes import Episode
from rlzoo.types.joining import join_rollouts
from rlzoo.types.prompts import ACCEPTED, TOLERANCE, InputKey, Prompt, get_cell
from rlzoo.types.rollouts import CORRECT, UNVERIFIABLE, Rollouts
from rlzoo.types.stored import StoredResponse
from rlzoo.types.turns import Span, Turn, turn_tokens

__all__ = [
    "ACCEPTED",
    "CORRECT",
    "TOLERANCE",
    "UNVERIFIABLE",
    "BatchRow",
    "Credit",
    "DeclaredScores",
    "EmptyStepBatch",
    "Episode",
    "InputKey",
    "NoSuchScore",
    "NormOf",
    "OptimizerFactory",
    "Overridable",
    "PolicyFactory",
    "Prompt",
    "RolloutBatch",
    "Rollouts",
    "SchedulerFactory",
    "Span",
    "StoredResponse",
    "Turn",
    "Update",
    "collate",
    "get_cell",
    "join_rollouts",
    "turn_tokens",
]
