"""A pool of worker processes that grade responses, each with a limit of time and memory.

Responses come from models and may be hostile. One that exceeds a limit ends its worker process and
changes no other result. The workers run `rlzoo.rewards.worker`.
"""

import atexit
import os
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from multiprocessing import Pipe
from multiprocessing.connection import Connection, wait
from multiprocessing.reduction import send_handle
from pathlib import Path
from typing import Any

from rlzoo.errors import UserError
from rlzoo.logs.machine import available_cores
from rlzoo.rewards.concurrency import POLL_SECONDS, raise_if_abandoned
from rlzoo.rewards.worker import MAX_SLOWDOWN, NO_LIMITS
from rlzoo.utils.signals import stop_signals_blocked

Task = tuple[Any, ...]  # arguments of the grader's function `grade`
_BATCH = 16  # tasks in a message, which costs about as much as the shortest task
_START_SECONDS = 120.0  # imports take a second, but many on a busy machine with a cold disk


def workers_for(processes: int) -> int:
    """Workers of each of several processes on a machine: its available cores, shared equally; at
    least 1, at most 16."""
    return min(16, max(1, available_cores() // processes))


@dataclass(eq=False)
class Worker:
    """A worker process and the tasks that it has not reported yet."""

    pid: int
    connection: Connection
    batch: deque[int] = field(default_factory=deque)  # indices of its tasks, in order
    deadline: float = 0.0  # of the first in `batch`, by time.monotonic()
    num_reported: int = 0

    def send(self, batch: list[int], tasks: list[Task], seconds: float) -> None:
        """Sends tasks to an idle worker, each with a limit of `seconds` of processor time."""
        self.batch.extend(batch)
        try:
            self.connection.send((seconds, tasks))
        except (BrokenPipeError, ConnectionResetError):
            pass  # it died, which the pool notices when it reads reports

    def kill(self) -> None:
        """Ends the process and drops its unread reports."""
        try:
            while self.connection.poll():
                self.connection.recv_bytes()
            os.kill(self.pid, signal.SIGKILL)
        except (EOFError, ConnectionResetError, ProcessLookupError):
            pass  # it has ended, and another process may have its pid by now
        self.connection.close()


class TaskBatch:
    """The tasks of one call of `WorkerPool.run`."""

    def __init__(self, tasks: Sequence[Task]) -> None:
        self.tasks = tasks
        self.reports: list[bytes | None] = [None] * len(tasks)
        self.waiting = deque(range(len(tasks)))  # indices of the tasks that no worker has
        self.workers: list[Worker] = []  # that have its tasks; only its thread uses them

    @property
    def num_open(self) -> int:
        return len(self.waiting) + sum(len(worker.batch) for worker in self.workers)


class WorkerServer:
    """The process that forks workers, so that a new worker takes milliseconds.

    Args:
        grader, variables: see `WorkerPool`.
        memory_mb: MiB by which each worker may grow.

    Raises:
        UserError: it did not start. It gave the reason, or its own message is on stderr.
    """

    def __init__(
        self, grader: str, memory_mb: int, variables: tuple[str, ...] | None = None
    ) -> None:
        self._control, remote = Pipe()
        package_root = str(Path(__file__).resolve().parents[2])
        path = os.pathsep.join(filter(None, [package_root, os.environ.get("PYTHONPATH")]))
        environment = {
            name: text
            for name, text in os.environ.items()
            if variables is None or name in variables
        }
        # With -P and -m, neither the working directory nor rewards/ is on sys.path, whose math.py
        # would hide Python's own, and the main program is not imported again.
        command = [sys.executable, "-P", "-m", "rlzoo.rewards.worker"]
        with remote, stop_signals_blocked():  # a killed worker would lose its task
            self._process = subprocess.Popen(
                [*command, str(remote.fileno()), str(memory_mb), grader],
                pass_fds=[remote.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                env=environment | {"PYTHONPATH": path, "PYTHONHASHSEED": "0"},  # same results
                start_new_session=True,  # a terminal's Ctrl-C reaches the main program only
            )
        try:
            problem = self._receive()
        except (EOFError, OSError) as error:
            self.close()
            raise UserError(
                f"The worker server of {grader} ended with {self._process.returncode}; its output"
                f" above gives the reason. Check that `{sys.executable} -c 'import {grader}'` works"
                " and that the machine has free memory and processes."
            ) from error
        if problem:
            self.close()
            raise UserError(problem)

    def fork(self) -> Worker:
        """A new worker.

        Raises:
            EOFError, OSError: the server has ended.
        """
        local, remote = Pipe()
        with remote:
            send_handle(self._control, remote.fileno(), self._process.pid)
        return Worker(self._receive(), local)

    def close(self) -> None:
        """Ends the server and its workers."""
        self._control.close()
        self._process.kill()
        self._process.wait()

    def _receive(self) -> Any:
        if not self._control.poll(_START_SECONDS):
            raise TimeoutError
        return self._control.recv()


@dataclass(eq=False)
class WorkerPool:
    """Runs tasks in worker processes.

    The processes start at the first task. `close`, or leaving the context manager, ends them; a
    later task starts them again. They also end when the main program is killed. Calls from several
    threads share the workers: a free one takes tasks of the oldest call that has some left.
    """

    # A module with `start()`, called once before workers are forked, and `grade(*task)`, which
    # returns bytes. `start` returns a message if the machine cannot run it, else None.
    grader: str
    _: KW_ONLY
    num_workers: int
    # Processor time of a task, which on a busy machine may take `MAX_SLOWDOWN` times as long
    seconds: float
    memory_mb: int  # MiB by which a worker may grow
    recycle_after: int  # tasks after which a worker is replaced
    batch: int = _BATCH  # most tasks that a worker gets at once
    variables: tuple[str, ...] | None = None  # of the environment, that workers have; None: all

    def __post_init__(self) -> None:
        self._lock = threading.Condition()  # notified when a worker is free or a call has ended
        self._owner = os.getpid()
        self._server: WorkerServer | None = None
        self._workers: list[Worker] = []
        self._calls: list[TaskBatch] = []  # that run, the oldest first

    def run(
        self, tasks: Sequence[Task], on_progress: Callable[[int], None] = lambda done: None
    ) -> list[bytes | None]:
        """What `grade` returned for each task, in order; None if it reached a limit.

        Args:
            on_progress: called with the number of finished tasks.

        Raises:
            UserError, OSError: the workers cannot be started.
        """
        call = TaskBatch(tasks)
        with self._lock:
            self._forget_parent()
            self._calls.append(call)
        try:
            while call.num_open:
                raise_if_abandoned()
                self._send(call)
                self._receive(call)
                on_progress(len(tasks) - call.num_open)
        except BaseException:
            self._cancel(call)
            raise
        finally:
            with self._lock:
                self._calls.remove(call)
                self._lock.notify_all()
        return call.reports

    def start(self) -> None:
        """Starts the workers now.

        Raises:
            UserError, OSError: they cannot be started.
        """
        with self._lock:
            self._forget_parent()
            self._start_workers()

    def close(self) -> None:
        """Ends the worker processes, once no call runs; a later call starts them again."""
        with self._lock:
            self._forget_parent()
            self._lock.wait_for(lambda: not self._calls)
            self._stop()

    def __enter__(self) -> Any:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _send(self, call: TaskBatch) -> None:
        """Gives waiting tasks of a call to free workers, unless an older call has some too."""
        with self._lock:
            if call is not next((other for other in self._calls if other.waiting), None):
                return
            self._start_workers()
            for worker in self._free_workers():
                if call.waiting:
                    equal_share = -(-len(call.waiting) // (2 * self.num_workers))
                    size = min(self.batch, equal_share)
                    batch = [call.waiting.popleft() for _ in range(size)]
                    call.workers.append(worker)
                    worker.send(batch, [call.tasks[i] for i in batch], self.seconds)
                    worker.deadline = self._deadline()

    def _receive(self, call: TaskBatch) -> None:
        """Waits for reports, then removes workers that died, exceeded a limit or are due for
        replacement.

        Reports are read before deadlines are checked, so that a delay in this process stops no
        task.
        """
        if not call.workers:
            with self._lock:
                self._lock.wait(POLL_SECONDS)
            return
        ready = wait([worker.connection for worker in call.workers], POLL_SECONDS)
        now = time.monotonic()
        for worker in [*call.workers]:
            if worker.connection in ready or (now >= worker.deadline and worker.connection.poll()):
                is_alive = self._read_reports(worker, call.reports)
            else:
                is_alive = now < worker.deadline
            if is_alive and worker.batch:
                continue
            with self._lock:
                if not is_alive:
                    worker.batch.popleft()  # the task it was working on has no report
                    call.waiting.extendleft(reversed(worker.batch))
                if not is_alive or worker.num_reported >= self.recycle_after:
                    self._remove(worker)
                call.workers.remove(worker)
                self._lock.notify_all()

    def _cancel(self, call: TaskBatch) -> None:
        """Ends the workers of a call, whose reports must not reach another one."""
        with self._lock:
            if self._calls == [call]:
                self._stop()
            for worker in {*call.workers} & {*self._workers}:
                self._remove(worker)

    def _free_workers(self) -> list[Worker]:
        busy = {worker for call in self._calls for worker in call.workers}
        return [worker for worker in self._workers if worker not in busy]

    def _read_reports(self, worker: Worker, reports: list[bytes | None]) -> bool:
        """Reads the reports of a worker; False if it died before the end of its batch."""
        try:
            while worker.batch and worker.connection.poll():
                report = worker.connection.recv_bytes()
                if report.startswith(NO_LIMITS):
                    raise UserError(
                        f"A worker of {self.grader} could not set its limits:"
                        f" {report.removeprefix(NO_LIMITS).decode()}. The system or container must"
                        " allow a process to limit its memory and to start another process."
                    )
                reports[worker.batch.popleft()] = report
                worker.num_reported += 1
                worker.deadline = self._deadline()
        except (EOFError, ConnectionResetError):
            return False
        return True

    def _deadline(self) -> float:
        """When a task that begins now must be finished, however busy the machine is."""
        return time.monotonic() + MAX_SLOWDOWN * self.seconds

    def _forget_parent(self) -> None:
        """After a fork, the workers and calls belong to the parent process."""
        if self._owner != os.getpid():
            self._server = None
            self._workers = []
            self._calls = []
            self._owner = os.getpid()

    def _start_workers(self) -> None:
        for worker in [w for w in self._free_workers() if w.connection.poll()]:
            self._remove(worker)  # an idle worker sends nothing, so its pipe was closed
        while len(self._workers) < self.num_workers:
            if self._server is None:
                self._server = WorkerServer(self.grader, self.memory_mb, self.variables)
                atexit.register(self.close)
            try:
                worker = self._server.fork()
            except (EOFError, OSError):  # the server was killed, and its workers with it
                self._server.close()
                self._server = WorkerServer(self.grader, self.memory_mb, self.variables)
                worker = self._server.fork()
            self._workers.append(worker)

    def _remove(self, worker: Worker) -> None:
        worker.kill()
        self._workers.remove(worker)

    def _stop(self) -> None:
        for worker in self._workers:
            worker.kill()
        if self._server is not None:
            self._server.close()
            atexit.unregister(self.close)
        self._server = None
        self._workers = []
