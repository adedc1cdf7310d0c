"""Turns errors during cleanup into warnings.

Such an error then neither hides an earlier error nor prevents the rest of the cleanup.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from rlzoo.errors import describe_raised

log = logging.getLogger(__name__)


@contextmanager
def warn_on_error(action: str) -> Iterator[None]:
    """Catches an error in the block, logs it as a warning about `action`, and continues."""
    try:
        yield
    except (Exception, SystemExit) as error:
        log.warning(f"{action} raised {describe_raised(error)}.")
