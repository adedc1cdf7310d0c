"""The worker server of a pool: `python -m rlzoo.rewards.worker SOCKET MEMORY_MB GRADER`.

`rlzoo.rewards.pool` starts it. It imports the grader, such as `rlzoo.rewards.math.verdicts`, once
and forks a worker for each connection that it receives. It does not import torch or the main
program. Server and workers end with the process that started them.
"""

import ctypes
import os
import resource
import signal
import sys
from collections.abc import Callable
from importlib import import_module
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle

from rlzoo.logs.machine import limit_process
from rlzoo.utils.garbage import command_process, large_imports

Grade = Callable[..., bytes]

MAX_SLOWDOWN = 4  # wall time of a task, in multiples of its processor time
NO_LIMITS = b"\xffno limits: "  # begins the reports of a worker that could not set its limits
_POLL_SECONDS = 1.0  # between checks that the parent process is alive


class OutOfMemory(BaseException):
    """Replaces MemoryError, which math-verify catches and treats as a wrong answer."""


def serve(control: Connection, memory_mb: int, grade: Grade) -> None:
    """Forks one worker for each connection received over `control` and replies with its pid."""
    parent = os.getppid()
    server = os.getpid()
    while os.getppid() == parent:
        if not control.poll(_POLL_SECONDS):
            continue
        try:
            descriptor = recv_handle(control)
        except EOFError:
            return
        pid = os.fork()
        if pid == 0:
            control.close()
            _work_then_exit(Connection(descriptor), server, memory_mb, grade)
        os.close(descriptor)
        control.send(pid)


def work(connection: Connection, grade: Grade) -> None:
    """Grades lists of tasks and reports each result at once. A task that takes too much processor
    time ends the process."""
    while True:
        try:
            seconds, tasks = connection.recv()
        except (EOFError, ConnectionResetError):
            return
        for task in tasks:
            signal.setitimer(signal.ITIMER_PROF, seconds)  # SIGPROF ends the process by default
            connection.send_bytes(grade(*task))
        signal.setitimer(signal.ITIMER_PROF, 0)


def set_limits(server: int, memory_mb: int) -> None:
    """Lets this process grow by `memory_mb` MiB, and ends it with its server, even during an
    endless simplification."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    limit_process(server, memory_mb * 2**20)
    # The interpreter raises the exception behind this pointer whenever an allocation fails.
    pointer = ctypes.c_void_p.in_dll(ctypes.pythonapi, "PyExc_MemoryError")
    pointer.value = id(OutOfMemory)


def limited(grade: Grade, server: int, memory_mb: int) -> Grade:
    """Sets the limits and returns `grade`. If that fails, each task gets the error as its report:
    the pool would take the end of the worker for a task over a limit."""
    try:
        set_limits(server, memory_mb)
    except Exception as error:
        report = NO_LIMITS + repr(error).encode()
        return lambda *task: report
    return grade


def _work_then_exit(connection: Connection, server: int, memory_mb: int, grade: Grade) -> None:
    status = 1
    try:
        work(connection, limited(grade, server, memory_mb))
        status = 0
    except (OutOfMemory, BrokenPipeError):
        pass  # the main program sees the pipe close, or has ended itself
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(status)  # never return to the server's loop


def main(argv: list[str]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the main program handles Ctrl-C
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the workers
    descriptor = int(argv[0])
    memory_mb = int(argv[1])
    control = Connection(descriptor)
    with large_imports():
        grader = import_module(argv[2])
        control.send(grader.start())  # why it cannot work on this machine, or None
    serve(control, memory_mb, grader.grade)


if __name__ == "__main__":
    with command_process():
        main(sys.argv[1:])
