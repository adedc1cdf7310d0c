"""Enforces the time limits of reward and tool calls from a separate process.

A thread cannot do this, because native code such as big-integer arithmetic holds the GIL. The
watchdog interrupts a late call in the main thread with a signal. If all running calls are late and
none can be interrupted, it prints their names and kills the process that it watches, its owner.

    python watchdog.py OWNER_PID

The script reads the calls from its standard input, and exits when its owner does. It does not
import rlzoo.
"""

import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import psutil

# Job schedulers and Lightning do not use this signal, and a process without a handler ignores it.
INTERRUPT = signal.SIGURG
# A late call gets its time limit once more before the process is killed, within these bounds.
MIN_GRACE_SECONDS = 10.0
MAX_GRACE_SECONDS = 60.0
TICK_SECONDS = 0.1


class Watchdog:
    """Reports the calls of this process to its watchdog, which starts at the first call."""

    def __init__(self) -> None:
        self.pipe: int | None = None
        self.lock = threading.Lock()
        self.keys = itertools.count()

    @contextmanager
    def watching(self, name: str, seconds: float, interrupts: bool = False) -> Iterator[None]:
        """Watches a block that should end within `seconds`.

        Args:
            name: the subject of the error message, such as "The tool search".
            interrupts: whether this process gets the signal `INTERRUPT` while the block is late.
        """
        key = next(self.keys)
        grace = min(max(seconds, MIN_GRACE_SECONDS), MAX_GRACE_SECONDS)
        try:
            self.send(key, name, float(seconds), grace, interrupts)
            yield
        finally:
            self.send(key)

    def send(self, *message: object) -> None:
        line = f"{json.dumps(message)}\n".encode()
        with self.lock:
            if self.pipe is not None:
                try:
                    os.write(self.pipe, line)
                    return
                except BrokenPipeError:
                    # The watchdog was killed, so a new one takes over.
                    os.close(self.pipe)
            reader, self.pipe = os.pipe()
            with open(reader, "rb") as stdin:
                command = [sys.executable, "-P", __file__, str(os.getpid())]
                subprocess.run(command, stdin=stdin, stdout=subprocess.DEVNULL, check=True)
                os.write(self.pipe, line)

    def detach(self) -> None:
        """Disconnects a forked process from its parent's watchdog."""
        if self.pipe is not None:
            os.close(self.pipe)
        self.pipe = None
        self.lock = threading.Lock()


watchdog = Watchdog()
os.register_at_fork(after_in_child=watchdog.detach)


# --- the watchdog's own process -----------------------------------------------------------------


@dataclass
class WatchedCall:
    name: str
    seconds: float
    grace: float
    interrupts: bool
    elapsed: float = 0.0


def enforce_limits(owner: psutil.Process, calls: dict[int, WatchedCall]) -> None:
    """Interrupts late calls, and kills the owner once all its calls are stuck.

    Time is counted in ticks, so that it does not pass while a job is suspended or a laptop sleeps.
    """
    with suppress(psutil.NoSuchProcess):
        while True:
            time.sleep(TICK_SECONDS)
            running = [*calls.copy().values()]
            if not running or owner.status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP):
                continue
            for call in running:
                call.elapsed += TICK_SECONDS
            if any(call.interrupts and call.elapsed > call.seconds for call in running):
                owner.send_signal(INTERRUPT)
            # A call that is still within its limit may hold the GIL, and so make the others late.
            if all(call.elapsed > call.seconds + call.grace for call in running):
                break
        # The error stream may be a terminal that has been closed.
        with suppress(OSError):
            print(describe_stuck(running), file=sys.stderr, flush=True)
        owner.kill()


def describe_stuck(calls: list[WatchedCall]) -> str:
    sentences = [f"{call.name} did not return within {call.seconds:g} s." for call in calls]
    return (
        f"\nError: {' '.join(dict.fromkeys(sentences))} The call cannot be interrupted, so rlzoo"
        " is killing this process. A response may have caused a huge computation, such as"
        " 9**9**99. Check the size of the input first, or compute in a subprocess with a timeout."
        " If the call is just slow, raise the reward part's `seconds` or environment.seconds."
    )


def main(owner: psutil.Process) -> None:
    # A terminal or a job scheduler may send these signals to all processes of a job, which then
    # still finishes its step.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    # The watchdog continues as a daemon, so that a program never waits for it as a child.
    if os.fork():
        return
    calls: dict[int, WatchedCall] = {}
    threading.Thread(target=enforce_limits, args=(owner, calls), daemon=True).start()
    for line in sys.stdin:
        key, *fields = json.loads(line)
        if fields:
            calls[key] = WatchedCall(*fields)
        else:
            calls.pop(key, None)


if __name__ == "__main__":
    main(psutil.Process(int(sys.argv[1])))
