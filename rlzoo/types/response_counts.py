"""What one response adds to the counts of a rollout step."""

from collections.abc import Sequence
from typing import NamedTuple


class ResponseCounts(NamedTuple):
    """A pilot's share of `num_near_ties`, `num_unparsed_references` and `failed` of `Rollouts`."""

    near_ties: int = 0
    has_unparsed_reference: bool = False
    failed_parts: Sequence[str] = ()  # of the reward, without those that score whole groups
