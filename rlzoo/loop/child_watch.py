"""Notices that a signal has killed processes which a user's reward or environment has started.

Such a reward may take a killed test for a failed one, and raise no error. rlzoo's own processes
outlive the signal (`rlzoo.utils.signals`).
"""

import os
import resource
import shutil
import subprocess
from contextlib import suppress

import psutil


class ChildWatch:
    """Watches the child processes of this rank.

    Only the code that has started a child learns why it has ended. So an idle child, the sentinel,
    shows whether a signal has reached the children. Any other child that has ended since the last
    check before that signal counts as killed.
    """

    def __init__(self) -> None:
        self.earlier_zombies = zombie_children()
        self.usage = resource.getrusage(resource.RUSAGE_CHILDREN)  # grows with each reaped child
        # It reads from a pipe, and thus ends with this process.
        program = shutil.which("cat", path=os.defpath) or "cat"
        self.sentinel = subprocess.Popen([program], stdin=subprocess.PIPE)

    def has_lost_children(self) -> bool:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        if not has_ended(self.sentinel.pid):  # `poll` would reap it, and change the usage
            self.usage = usage
            return False
        zombies = zombie_children() - self.earlier_zombies - {self.sentinel.pid}
        return bool(zombies) or resource.getrusage(resource.RUSAGE_CHILDREN) != self.usage

    def close(self) -> None:
        with self.sentinel:
            self.sentinel.kill()


def has_ended(pid: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    return True


def zombie_children() -> set[int]:
    return {child.pid for child in psutil.Process().children() if has_ended(child.pid)}
