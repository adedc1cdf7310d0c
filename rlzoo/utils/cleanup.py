"""A failure in cleaning up is a warning: it hides no earlier error and leaves nothing else open."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from rlzoo.errors import describe_raised

log = logging.getLogger(__name__)


@contextmanager
def warn_on_error(action: str) -> Iterator[None]:
    """Logs an error of the block as one of `action`, and goes on."""
    try:
        yield
    except (Exception, SystemExit) as error:
        log.warning(f"{action} raised {describe_raised(error)}.")
