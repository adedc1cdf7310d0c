"""Stops a run if too many of its episodes fail."""

from collections import Counter
from collections.abc import Sequence

from rlzoo.errors import UserError
from rlzoo.types import Episode

MIN_FAILURES = 10  # Fewer failed episodes than this never stop a run.


def check_failures(episodes: Sequence[Episode | None], max_failures: float) -> None:
    """Raises a UserError if the share of failed episodes exceeds `max_failures`.

    At least `MIN_FAILURES` episodes must have failed.
    """
    failures = [e.failed for e in episodes if e is not None and e.failed is not None]
    if len(failures) >= MIN_FAILURES and len(failures) > max_failures * len(episodes):
        reasons = "; ".join(f"{reason} ({n})" for reason, n in Counter(failures).most_common(3))
        raise UserError(
            f"The environment failed for {len(failures)} of {len(episodes)} responses:"
            f" {reasons}. Repair it and resume the run (ckpt_path=auto), or raise"
            f" environment.max_failures={max_failures:g}."
        )
