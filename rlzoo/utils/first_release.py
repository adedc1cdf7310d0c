"""The release of rlzoo in which the current run began.

A resumed run keeps that release's behavior where no setting records it, such as the limits on the
size of rows and the choice of vLLM's kernels.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

# An environment variable holds the version, so that vLLM's servers and workers see it too.
VARIABLE = "RLZOO_FIRST_RELEASE"


def first_release() -> str | None:
    """Returns the version in which a resumed run began, or None for a new run."""
    return os.environ.get(VARIABLE)


def began_before(major: int, minor: int) -> bool:
    version = first_release()
    if version is None:
        return False
    return tuple(map(int, version.split(".")[:2])) < (major, minor)


@contextmanager
def begun_in(version: str) -> Iterator[None]:
    """Treats the run within the block as one that began in `version`."""
    outer = first_release()
    os.environ[VARIABLE] = version
    try:
        yield
    finally:
        if outer is None:
            os.environ.pop(VARIABLE, None)
        else:
            os.environ[VARIABLE] = outer
