"""Logs an algorithm's warnings once per run, across all ranks.

A resumed run does not repeat a warning whose `kind` is a string or was not given.
"""

from collections.abc import Hashable, Iterable

from rlzoo.utils.ranks import world
from rlzoo.utils.warn_once import WarnOnce


class RunWarnings(WarnOnce):
    """Logs each kind of warning only once, and only on rank 0.

    Rank 0 is enough, since all ranks see the same rollout steps.
    """

    def __call__(self, message: str, kind: Hashable = None) -> None:
        if world()[0] == 0:
            super().__call__(message, kind)
        else:
            self.kinds.setdefault(message if kind is None else kind, message)

    def logged_kinds(self) -> list[str]:
        """Returns the kinds of warning logged so far, for saving in a checkpoint.

        A checkpoint keeps only strings, so other kinds are left out.
        """
        return sorted(kind for kind in self.kinds if isinstance(kind, str))

    def silence(self, kinds: Iterable[str]) -> None:
        """Marks these kinds of warning as already logged, when a run resumes from a checkpoint."""
        self.kinds = dict.fromkeys(kinds, "") | self.kinds
