"""Silences the log messages about loading data."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def without_data_log() -> Iterator[None]:
    """Temporarily silences the warnings and info messages about loading data.

    Use it when the data module will read the same data again, and log them then.
    """
    logger = logging.getLogger("rlzoo.data")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
