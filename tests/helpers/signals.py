"""Signals all processes of a job, as SLURM and systemd can."""

from contextlib import suppress

import psutil


def signal_tree(pid: int, number: int) -> None:
    """Signals a process that the test has started, and before it all its descendants."""
    root = psutil.Process(pid)
    for process in reversed([root, *root.children(recursive=True)]):
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)
