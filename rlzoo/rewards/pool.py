"""A pool of worker processes that grade responses under time and memory limits.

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

Task = tuple[Any, ...]  # the arguments of one call of the grader module's `grade` function
# Tasks are sent to workers in batches of up to this size, because sending one message takes about
# as long as running the shortest task.
_BATCH = 16
# The timeout for starting workers. Imports normally take a second, but much longer on a busy
# machine with a cold disk cache.
_START_SECONDS = 120.0


def workers_for(processes: int) -> int:
    """Returns the number of workers per rank, if `processes` ranks share the machine.

    They share the available cores equally. Each gets at least 1 worker and at most 16.
    """
    return min(16, max(1, available_cores() // processes))


@dataclass(eq=False)
class Worker:
    """A worker process, and the tasks whose results it has not sent yet."""

    pid: int
    connection: Connection
    # The indices of the worker's unfinished tasks, in order.
    batch: deque[int] = field(default_factory=deque)
    # The `time.monotonic()` by which the first task in `batch` must be finished.
    deadline: float = 0.0
    num_reported: int = 0

    def send(self, batch: list[int], tasks: list[Task], seconds: float) -> None:
        """Sends tasks to an idle worker, each with a limit of `seconds` of processor time."""
        self.batch.extend(batch)
        try:
            self.connection.send((seconds, tasks))
        except BrokenPipeError, ConnectionResetError:
            pass  # The worker died. The pool notices this when it reads the results.

    def kill(self) -> None:
        """Kills the worker process and discards its unread results."""
        try:
            while self.connection.poll():
                self.connection.recv_bytes()
            os.kill(self.pid, signal.SIGKILL)
        except EOFError, ConnectionResetError, ProcessLookupError:
            # The worker has already ended. It must not be killed, since another process may have
            # its pid by now.
            pass
        self.connection.close()


class TaskBatch:
    """The tasks of one call of `WorkerPool.run`."""

    def __init__(self, tasks: Sequence[Task]) -> None:
        self.tasks = tasks
        self.reports: list[bytes | None] = [None] * len(tasks)
        self.waiting = deque(range(len(tasks)))  # indices of the tasks that are not assigned yet
        # The workers that are running these tasks. Only the thread that called `WorkerPool.run`
        # uses them.
        self.workers: list[Worker] = []

    @property
    def num_open(self) -> int:
        return len(self.waiting) + sum(len(worker.batch) for worker in self.workers)


class WorkerServer:
    """A process that forks the workers, so that starting a new one takes only milliseconds.

    Args:
        grader, variables: see `WorkerPool`.
        memory_mb: the MiB by which each worker may grow.

    Raises:
        UserError: the server did not start. The error has the server's reason, or else the server
            has printed it to stderr.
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
        # The flags -P and -m keep the working directory and rewards/ off sys.path. Otherwise
        # rewards/math could shadow Python's `math`. This command also avoids importing the main
        # program again.
        command = [sys.executable, "-P", "-m", "rlzoo.rewards.worker"]
        # Block SIGTERM and the other stop signals while the fork server starts, so that they stay
        # blocked in its workers. Otherwise such a signal would kill a worker and lose its task.
        with remote, stop_signals_blocked():
            self._process = subprocess.Popen(
                [*command, str(remote.fileno()), str(memory_mb), grader],
                pass_fds=[remote.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                # A fixed hash seed makes the results reproducible.
                env=environment | {"PYTHONPATH": path, "PYTHONHASHSEED": "0"},
                # In a new session, so that Ctrl-C in a terminal reaches only the main program.
                start_new_session=True,
            )
        try:
            problem = self._receive()
        except (EOFError, OSError) as error:
            self.close()
            raise UserError(
                f"The worker server for {grader} exited with code {self._process.returncode}. See"
                f" its output above for the reason. Check that `{sys.executable} -c 'import"
                f" {grader}'` works and that the machine has free memory and can start new"
                " processes."
            ) from error
        if problem:
            self.close()
            raise UserError(problem)

    def fork(self) -> Worker:
        """Forks a new worker process and returns it.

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
    threads share the workers. A free worker takes tasks from the oldest call that still has some.
    """

    # The name of a module with two functions. `start()` is called once before workers are forked,
    # and returns an error message if the machine cannot run the module, or else None.
    # `grade(*task)` runs a task and returns bytes.
    grader: str
    _: KW_ONLY
    num_workers: int
    # The CPU time limit of a task. On a busy machine, its wall time may be `MAX_SLOWDOWN` times as
    # long.
    seconds: float
    # The limit on the growth of a worker's memory, in MiB.
    memory_mb: int
    recycle_after: int  # A worker is replaced after this many tasks.
    batch: int = _BATCH  # the maximum number of tasks that a worker gets at once
    # The names of the environment variables that workers inherit; None passes all.
    variables: tuple[str, ...] | None = None

    def __post_init__(self) -> None:
        # Notified when a worker becomes free or a call of `run` ends.
        self._lock = threading.Condition()
        self._owner = os.getpid()
        self._server: WorkerServer | None = None
        self._workers: list[Worker] = []
        # The calls of `run` that are in progress, oldest first.
        self._calls: list[TaskBatch] = []

    def run(
        self, tasks: Sequence[Task], on_progress: Callable[[int], None] = lambda done: None
    ) -> list[bytes | None]:
        """Runs the tasks in the workers, and returns their results from `grade`, in order.

        The result is None for a task that reached a limit.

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
            UserError, OSError: the workers cannot be started.
        """
        with self._lock:
            self._forget_parent()
            self._start_workers()

    def close(self) -> None:
        """Waits for running calls and ends the workers. A later call starts them again."""
        with self._lock:
            self._forget_parent()
            self._lock.wait_for(lambda: not self._calls)
            self._stop()

    def __enter__(self) -> Any:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _send(self, call: TaskBatch) -> None:
        """Sends the queued tasks of one call of `run` to free workers; older calls go first."""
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
        """Waits for results, and removes workers that died, hit a limit or must be recycled.

        Results are read before deadlines are checked, so that a delay in this process does not make
        a task time out.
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
                    # Drop the task that the worker was running; its result stays None.
                    worker.batch.popleft()
                    call.waiting.extendleft(reversed(worker.batch))
                if not is_alive or worker.num_reported >= self.recycle_after:
                    self._remove(worker)
                call.workers.remove(worker)
                self._lock.notify_all()

    def _cancel(self, call: TaskBatch) -> None:
        """Kills the workers of a cancelled `run` call, so no other call gets their results."""
        with self._lock:
            if self._calls == [call]:
                self._stop()
            for worker in {*call.workers} & {*self._workers}:
                self._remove(worker)

    def _free_workers(self) -> list[Worker]:
        busy = {worker for call in self._calls for worker in call.workers}
        return [worker for worker in self._workers if worker not in busy]

    def _read_reports(self, worker: Worker, reports: list[bytes | None]) -> bool:
        """Reads a worker's results. Returns False if the worker died in mid-batch."""
        try:
            while worker.batch and worker.connection.poll():
                report = worker.connection.recv_bytes()
                if report.startswith(NO_LIMITS):
                    raise UserError(
                        f"A worker for {self.grader} could not set its resource limits:"
                        f" {report.removeprefix(NO_LIMITS).decode()}. The system or container must"
                        " allow a process to limit its memory and to start another process."
                    )
                reports[worker.batch.popleft()] = report
                worker.num_reported += 1
                worker.deadline = self._deadline()
        except EOFError, ConnectionResetError:
            return False
        return True

    def _deadline(self) -> float:
        """Returns the wall-clock deadline for a task that begins now."""
        return time.monotonic() + MAX_SLOWDOWN * self.seconds

    def _forget_parent(self) -> None:
        """In a forked process, forgets the workers and `run` calls inherited from the parent."""
        if self._owner != os.getpid():
            self._server = None
            self._workers = []
            self._calls = []
            self._owner = os.getpid()

    def _start_workers(self) -> None:
        for worker in [w for w in self._free_workers() if w.connection.poll()]:
            # An idle worker sends nothing, so a readable pipe means that the worker has ended.
            self._remove(worker)
        while len(self._workers) < self.num_workers:
            if self._server is None:
                self._server = WorkerServer(self.grader, self.memory_mb, self.variables)
                atexit.register(self.close)
            try:
                worker = self._server.fork()
            except EOFError, OSError:
                # The server was killed, and its workers with it. Start a new server.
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
