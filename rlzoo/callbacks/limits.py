"""Ends a run at a limit on its responses, tokens, updates or time."""

from lightning import Callback

from rlzoo.logs.limits import Limits


class StopAtLimits(Callback):
    """Ends the run once it reaches a limit, after finishing the current rollout step.

    The settings `limits.*` do the same for `rlzoo run`.

    Unlike the Trainer's `max_steps`, a limit lets the rollout step finish, and the loop then
    validates and saves it. The amounts are counted across all resumes.
    """

    needs_algorithm = True

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
