"""Silences the log messages about loading data."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def without_data_log() -> Iterator[None]:
    """Suppresses data warnings and info logs, for a read that the data module will repeat."""
    logger = logging.getLogger("rlzoo.data")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
