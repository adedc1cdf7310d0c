"""Raises this process's limit on open files. Network connections count as open files."""

import resource
from contextlib import suppress


def allow_open_files(count: int) -> int:
    """Tries to raise the limit on open files to `count`, and returns how many are allowed.

    The result is at most `count`.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= count:
        return count
    wanted = count if hard == resource.RLIM_INFINITY else min(count, hard)
    # The call may fail on macOS, which has a further limit below the hard limit.
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        return wanted
    return soft
