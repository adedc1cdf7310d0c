"""Warnings whose cause recurs, such as with every response, and that are logged only once."""

import logging
from collections.abc import Hashable


class WarnOnce:
    """Logs the first warning of each kind.

    It belongs to the object that warns, `self.warn_once = WarnOnce(log)`, and never to a module or
    a class. So a second run in the same process, which builds its own objects, warns again.
    """

    def __init__(self, log: logging.Logger) -> None:
        self.log = log
        self.kinds: dict[Hashable, str] = {}  # with the message that was logged

    def __call__(self, message: str, kind: Hashable = None) -> None:
        """Logs a message, unless one of its kind has been logged.

        Args:
            kind: what messages with different details have in common; by default the message.
        """
        # A study uses the kind to recognize the same warning in its other runs.
        extra = {"kind": kind}
        kind = message if kind is None else kind
        if kind not in self.kinds:
            self.kinds[kind] = message
            self.log.warning(message, stacklevel=2, extra=extra)

    def __contains__(self, kind: Hashable) -> bool:
        """Whether a warning of this kind has been logged, so that a costly check can be skipped."""
        return kind in self.kinds
