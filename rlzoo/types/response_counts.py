"""One response's contribution to a rollout step's diagnostic counts, such as reward failures."""

from collections.abc import Sequence
from typing import NamedTuple


class ResponseCounts(NamedTuple):
    """One response's contribution to the diagnostic counters of `Rollouts`.

    The counters are `num_near_ties`, `num_unparsed_references` and `failed`. The contribution is
    kept for pilots, the trial responses that estimate a prompt's difficulty.
    """

    near_ties: int = 0
    has_unparsed_reference: bool = False
    # The reward functions that failed on this response. Functions that score a whole group at once
    # are not listed.
    failed_parts: Sequence[str] = ()
