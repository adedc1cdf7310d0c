"""The server process that forks the worker processes in which responses are graded.

Its command is `python -m rlzoo.rewards.worker SOCKET MEMORY_MB GRADER`.

`rlzoo.rewards.pool` starts the server. The server imports the grader module, such as
`rlzoo.rewards.math.verdicts`, once and forks a worker for each connection that it receives. It does
not import torch or the main program. Server and workers end with the process that started them.
"""

import os
import resource
import signal
import sys
from collections.abc import Callable
from importlib import import_module
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle
from types import CodeType

from rlzoo.logs.machine import limit_process
from rlzoo.utils.garbage import command_process, large_imports

Grade = Callable[..., bytes]

# A task's wall time may be at most this many times its limit of CPU time.
MAX_SLOWDOWN = 4
# The prefix of every result from a worker that could not set its resource limits.
NO_LIMITS = b"\xffno limits: "
# The server checks at this interval that its parent process is alive.
_POLL_SECONDS = 1.0
# An id of `sys.monitoring` that is not reserved for debuggers, coverage tools or profilers.
_MONITOR = 4


def serve(control: Connection, memory_mb: int, grade: Grade) -> None:
    """Forks a worker for each connection that arrives over `control`.

    The server replies with the worker's pid.
    """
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
    """Receives batches of tasks, grades them, and sends each result as soon as it is ready.

    A task that takes too much CPU time ends the process.
    """
    while True:
        try:
            seconds, tasks = connection.recv()
        except EOFError, ConnectionResetError:
            return
        for task in tasks:
            # The timer sends SIGPROF, whose default action ends the process.
            signal.setitimer(signal.ITIMER_PROF, seconds)
            connection.send_bytes(grade(*task))
        signal.setitimer(signal.ITIMER_PROF, 0)


def set_limits(server: int, memory_mb: int) -> None:
    """Limits this worker's memory growth, and makes the worker end when its server ends.

    The process may grow by `memory_mb` MiB.

    It ends with the server even if it is stuck in an endless simplification.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    limit_process(server, memory_mb * 2**20)
    sys.monitoring.use_tool_id(_MONITOR, "rlzoo")
    sys.monitoring.register_callback(_MONITOR, sys.monitoring.events.RAISE, _exit_if_out_of_memory)
    sys.monitoring.set_events(_MONITOR, sys.monitoring.events.RAISE)


def _exit_if_out_of_memory(code: CodeType, offset: int, error: BaseException) -> None:
    """Ends the worker at a MemoryError, before math-verify can take it for a wrong answer."""
    if isinstance(error, MemoryError):
        os._exit(1)


def limited(grade: Grade, server: int, memory_mb: int) -> Grade:
    """Sets this worker's resource limits and returns `grade`.

    If that fails, it returns a function that reports the error for every task. The worker must not
    simply exit, because the pool would conclude that a task had exceeded a limit.
    """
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
    except BrokenPipeError:
        pass  # The main program has ended.
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(status)  # The forked worker must never return to the server's loop.


def main(argv: list[str]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The main program handles Ctrl-C.
    # Ignoring SIGCHLD makes the kernel reap workers that have ended.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    descriptor = int(argv[0])
    memory_mb = int(argv[1])
    control = Connection(descriptor)
    with large_imports():
        grader = import_module(argv[2])
        # Send the reason why the grader cannot work on this machine, or None if it can.
        control.send(grader.start())
    serve(control, memory_mb, grader.grade)


if __name__ == "__main__":
    with command_process():
        main(sys.argv[1:])
