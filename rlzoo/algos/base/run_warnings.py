"""Logs an algorithm's warnings once per run, and reports the mistakes of a subclass.

A resumed run does not repeat a warning whose `kind` is a string or was not given.
"""

from collections.abc import Hashable, Iterable
from typing import NamedTuple

from rlzoo.models.rounding import fail_check
from rlzoo.utils.ranks import world
from rlzoo.utils.warn_once import WarnOnce


class Mistake(NamedTuple):
    """Identifies a mistake in a user's algorithm, so that it is reported only once."""

    # The name of the broken rule, as `check_algorithm` calls it, such as "hooks".
    law: str
    # The name of the hook or attribute that has the mistake.
    subject: str


class RunWarnings(WarnOnce):
    """Logs each kind of warning only once, and only on rank 0.

    Rank 0 is enough, since all ranks see the same rollout steps.
    """

    # `rlzoo.testing` turns this off, since it lists all mistakes of a class.
    stops_at_mistakes = True

    def __call__(self, message: str, kind: Hashable = None) -> None:
        if world()[0] == 0:
            super().__call__(message, kind)
        else:
            self.kinds.setdefault(message if kind is None else kind, message)

    def report_mistake(self, mistake: Mistake, message: str) -> None:
        """Raises a UserError, or warns once if `RLZOO_CHECKS=warn`."""
        if mistake not in self and self.stops_at_mistakes:
            fail_check(message)
        self.kinds.setdefault(mistake, message)

    def mistakes(self) -> dict[Mistake, str]:
        """Returns the messages of the mistakes that did not stop the run."""
        return {kind: text for kind, text in self.kinds.items() if isinstance(kind, Mistake)}

    def logged_kinds(self) -> list[str]:
        """Returns the kinds of warning logged so far, for saving in a checkpoint.

        A checkpoint keeps only strings, so other kinds are left out.
        """
        return sorted(kind for kind in self.kinds if isinstance(kind, str))

    def silence(self, kinds: Iterable[str]) -> None:
        """Marks these kinds of warning as already logged, when a run resumes from a checkpoint."""
        self.kinds = dict.fromkeys(kinds, "") | self.kinds
