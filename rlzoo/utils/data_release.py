"""The one switch that makes rlzoo read data as an earlier release did.

The setting `data.parser_version` selects a release, and so does resuming a run that began in one.
The older of the two applies.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from rlzoo.compatibility.defaults import PARSER_VERSION
from rlzoo.utils.first_release import first_release

Release = tuple[int, ...]

# The release that each `parser_version` stands for.
RELEASES: dict[int, Release] = {1: (0, 3), 2: (0, 4), 3: (0, 8), 4: (0, 9)}
# The checkpoints of the first releases name no version, so only the setting selects their parsers.
OLDEST_RESUMED: Release = (0, 5)

_parser_version = ContextVar("parser_version", default=PARSER_VERSION)


def data_release() -> Release:
    """Returns the major and minor version of the release whose way of reading data applies."""
    selected = RELEASES[_parser_version.get()]
    version = first_release()
    if version is None:
        return selected
    resumed = tuple(map(int, version.split(".")[:2]))
    return min(selected, max(resumed, OLDEST_RESUMED))


def reads_as_before(major: int, minor: int) -> bool:
    return data_release() < (major, minor)


def parser_version_of(source: object) -> int:
    """Returns the `parser_version` of a prompt source. Generated tasks have none."""
    return getattr(source, "parser_version", PARSER_VERSION)


@contextmanager
def reading_as(source: object) -> Iterator[None]:
    """Applies the `parser_version` of a prompt source within the block, in this thread."""
    token = _parser_version.set(parser_version_of(source))
    try:
        yield
    finally:
        _parser_version.reset(token)
