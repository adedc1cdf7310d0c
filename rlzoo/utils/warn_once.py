"""Logs a warning only once, even if its cause recurs, for example with every response."""

import logging
from collections.abc import Hashable


class WarnOnce:
    """Logs the first warning of each kind.

    Store an instance on the object that warns (`self.warn_once = WarnOnce(log)`), never on a module
    or a class. Then a second run in the same process, which builds its own objects, warns again.
    """

    def __init__(self, log: logging.Logger) -> None:
        self.log = log
        # Maps the key (`kind`) of each logged warning to its message.
        self.kinds: dict[Hashable, str] = {}

    def __call__(self, message: str, kind: Hashable = None) -> None:
        """Logs a warning, unless one of the same kind has been logged already.

        Args:
            kind: a key that groups messages which differ only in details. It defaults to the
                message.
        """
        # Attach `kind` to the log record, so that a comparison of several runs can recognize a
        # warning that they share.
        extra = {"kind": kind}
        kind = message if kind is None else kind
        if kind not in self.kinds:
            self.kinds[kind] = message
            self.log.warning(message, stacklevel=2, extra=extra)

    def __contains__(self, kind: Hashable) -> bool:
        """Returns whether this kind of warning was logged, so a costly check can be skipped."""
        return kind in self.kinds
