"""Keeps the signals that stop a run from the processes that it needs to finish its step.

SLURM, systemd and others may signal every process of a job, whatever its session is.
"""

import signal
from collections.abc import Iterator
from contextlib import contextmanager

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)


@contextmanager
def stop_signals_blocked() -> Iterator[None]:
    """Blocks them in this thread. A process that it starts inherits the mask and passes it on."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def take_stop_signals() -> bool:
    """Returns whether a blocked stop signal has come since the last call."""
    pending = signal.sigpending().intersection(STOP_SIGNALS)
    for number in pending:
        signal.sigwait([number])
    return bool(pending)
