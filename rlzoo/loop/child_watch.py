"""Detects that a signal has killed subprocesses of a user's reward or environment.

Such a reward may mistake a killed test for a failed test, and return a wrong score without an
error. rlzoo's own subprocesses survive the signal (`rlzoo.utils.signals`).
"""

import os
import resource
import shutil
import subprocess
from contextlib import suppress

import psutil


class ChildWatch:
    """Watches the child processes of this rank.

    Only the code that started a child can learn why it ended. So this class starts an idle child,
    the sentinel, whose death shows that a signal has reached the children. Any other child that has
    ended since the last check before that signal counts as killed.
    """

    def __init__(self) -> None:
        self.earlier_zombies = zombie_children()
        # The resource usage of the child processes grows whenever one of them is reaped. So a later
        # change of this value shows that a child has ended.
        self.usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        # An idle `cat` process serves as a sentinel: a signal that kills the other children kills
        # it too. It reads from a pipe, so it exits when this process does.
        program = shutil.which("cat", path=os.defpath) or "cat"
        self.sentinel = subprocess.Popen([program], stdin=subprocess.PIPE)

    def has_lost_children(self) -> bool:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        # `Popen.poll` is not used, since it would reap the sentinel process and so change the
        # children's resource usage.
        if not has_ended(self.sentinel.pid):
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
