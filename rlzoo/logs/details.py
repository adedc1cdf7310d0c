"""Decides which log lines reach the terminal, and which go only to a run's `log.txt`."""

import logging
import sys

from rlzoo.errors import is_user_code

details = logging.getLogger("rlzoo.details")
details.setLevel(logging.INFO)
# This logger's lines do not reach the terminal. If a run has a directory, it adds a handler that
# writes them to its log file.
details.propagate = False


def is_for_terminal(record: logging.LogRecord) -> bool:
    """Returns whether the terminal shows a log record.

    It shows the records of rlzoo and of the user's code, and other libraries' warnings and errors.
    """
    is_from_rlzoo = record.name.partition(".")[0] in ("rlzoo", "__main__")
    return is_from_rlzoo or record.levelno >= logging.WARNING or is_user_code(record.pathname)


def log_to_terminal() -> None:
    """Sets up terminal logging for a command whose logging is not configured by Hydra."""
    handler = logging.StreamHandler(sys.stdout)
    handler.addFilter(is_for_terminal)
    logging.basicConfig(format="%(message)s", handlers=[handler], level=logging.INFO)
