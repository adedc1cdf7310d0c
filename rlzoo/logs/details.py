"""Which lines belong in a run's `log.txt`, but not on the terminal."""

import logging
import sys

from rlzoo.errors import is_user_code

details = logging.getLogger("rlzoo.details")
details.setLevel(logging.INFO)
details.propagate = False  # a run with a directory gives it a handler


def is_for_terminal(record: logging.LogRecord) -> bool:
    """A command prints the lines of rlzoo and of the user's code, and the libraries' warnings."""
    is_from_rlzoo = record.name.partition(".")[0] in ("rlzoo", "__main__")
    return is_from_rlzoo or record.levelno >= logging.WARNING or is_user_code(record.pathname)


def log_to_terminal() -> None:
    """Sets up the output of a command whose logging Hydra does not configure."""
    handler = logging.StreamHandler(sys.stdout)
    handler.addFilter(is_for_terminal)
    logging.basicConfig(format="%(message)s", handlers=[handler], level=logging.INFO)
