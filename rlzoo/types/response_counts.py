"""What one response adds to the counts of a rollout step."""

from collections.abc import Sequence
from typing import NamedTuple


class ResponseCounts(NamedTuple):
    """One pilot response's part of the counters of `Rollouts`.

    These are `num_near_ties`, `num_unparsed_references` and `failed`.
    """

    near_ties: int = 0
    has_unparsed_reference: bool = False
    # The reward parts that failed on the response, except those that score whole groups.
    failed_parts: Sequence[str] = ()
