"""Shields helper processes from stop signals, so that a run can finish its current step.

SLURM, systemd and others may signal every process of a job, even those in another session.
"""

import signal
from collections.abc import Iterator
from contextlib import contextmanager

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)


@contextmanager
def stop_signals_blocked() -> Iterator[None]:
    """Blocks the stop signals (SIGINT, SIGTERM, SIGHUP, SIGUSR1) in this thread.

    Child processes and their children inherit the mask.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def take_stop_signals() -> bool:
    """Consumes blocked stop signals such as SIGTERM; returns whether any were pending."""
    pending = signal.sigpending().intersection(STOP_SIGNALS)
    for number in pending:
        signal.sigwait([number])
    return bool(pending)
