"""Processes of their own without the seconds that imports take: forked from a server that has them
behind it. Signals, exit codes and what dies with whom are those of any process."""

import atexit
import contextlib
import gc
import multiprocessing
import os
import random
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from multiprocessing import forkserver, resource_tracker, util
from pathlib import Path
from unittest import mock

import torch.multiprocessing

ROOT = Path(__file__).parents[2]
SERVER = multiprocessing.get_context("forkserver")
PRELOAD = ["tests.helpers.served"]
SERVER.set_forkserver_preload(PRELOAD)


def serve_from_here() -> None:
    """Makes the server a fork of this process, which spares it the imports. To be called before
    any test has run: what this process is then, all that is forked begins as."""
    gc.disable()  # the imports take a quarter less time, and imported.py freezes their objects
    import tests.helpers.imported  # noqa: F401

    gc.enable()
    spawn = util.spawnv_passfds

    def fork(path: str, arguments: list[str], kept: list[int]) -> int:
        if pid := os.fork():
            return pid
        util.spawnv_passfds = spawn  # or programs could not spawn processes of their own
        try:
            keep_only_descriptors(kept)  # pytest would not see the end of its own
            listener, alive, key = kept
            forkserver.main(listener, alive, PRELOAD, authkey_r=key)
        finally:
            os._exit(0)

    resource_tracker.ensure_running()
    with mock.patch.object(util, "spawnv_passfds", fork):
        forkserver.ensure_running()


def keep_only_descriptors(kept: Sequence[int]) -> None:
    """Lets go of the other files of a forked process, except the standard streams. Their numbers
    stay taken, since objects still refer to them."""
    nothing = os.open(os.devnull, os.O_RDWR)
    for name in os.listdir("/dev/fd"):
        if int(name) > 2 and int(name) not in (*kept, nothing):
            with contextlib.suppress(OSError):  # that of the listing
                os.dup2(nothing, int(name), inheritable=False)


class Program:
    """`python -m MODULE ARGUMENTS`, with Popen's words; its output goes to a file.

    Args:
        module: name of a module, or path of a script.
        said: the file for standard output and error.
        variables: the environment; None is this process's.
        leader: whose process group it joins; None is one of its own.
    """

    def __init__(
        self,
        module: str,
        arguments: Sequence[str],
        said: Path,
        *,
        cwd: Path = ROOT,
        variables: dict[str, str] | None = None,
        leader: int | None = None,
    ) -> None:
        self.said = said
        environment = {**(os.environ if variables is None else variables), "OMP_NUM_THREADS": "1"}
        argv, options = [module, *arguments], (str(said), str(cwd), environment, leader)
        self.process = SERVER.Process(target=become, args=(argv, *options))
        said.unlink(missing_ok=True)
        self.process.start()
        while not said.exists() and self.poll() is None:  # it then has its process group, too
            time.sleep(0.001)
        self.pid = self.process.pid

    @property
    def returncode(self) -> int | None:
        return self.process.exitcode

    def poll(self) -> int | None:
        return self.process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self.process.join(timeout)
        if self.process.exitcode is None:
            raise subprocess.TimeoutExpired(str(self.said), timeout)
        return self.process.exitcode

    def communicate(self, timeout: float | None = None) -> tuple[str, None]:
        self.wait(timeout)
        return self.said.read_text(), None

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)


class Ranks:
    """The ranks of one run on this machine, each as torchrun starts it; with Popen's words, too.

    What rank N says goes to `said` with .rankN before its suffix, but for rank 0.
    """

    def __init__(
        self,
        module: str,
        arguments: Sequence[str],
        said: Path,
        *,
        count: int = 2,
        variables: dict[str, str] | None = None,
    ) -> None:
        shared = dict(os.environ if variables is None else variables) | {
            "TORCHELASTIC_RUN_ID": "test",
            "WORLD_SIZE": str(count),
            "LOCAL_WORLD_SIZE": str(count),
            "GROUP_RANK": "0",
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(free_port()),
        }
        self.programs: list[Program] = []
        for rank in range(count):
            own = {"RANK": str(rank), "LOCAL_RANK": str(rank)}
            file = said if rank == 0 else said.with_suffix(f".rank{rank}{said.suffix}")
            leader = self.programs[0].pid if rank else None
            program = Program(module, arguments, file, variables=shared | own, leader=leader)
            self.programs.append(program)
        self.pid = self.programs[0].pid  # of their process group

    def poll(self) -> int | None:
        """None while one runs, then 0, or the code of one that failed."""
        codes = [program.poll() for program in self.programs]
        return None if None in codes else next(filter(None, codes), 0)

    @property
    def returncode(self) -> int | None:
        return self.poll()

    def wait(self, timeout: float | None = None) -> int:
        return [program.wait(timeout) for program in self.programs] and self.poll()

    def communicate(self, timeout: float | None = None) -> tuple[str, None]:
        return "".join(program.communicate(timeout)[0] for program in self.programs), None


def free_port() -> int:
    """Below those that the system gives to connections: one of these could take the port before
    the program that it is for."""
    for port in random.SystemRandom().sample(range(15_000, 32_000), 100):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise OSError("100 ports between 15000 and 32000 are in use")


def redirect_output(file: str) -> None:
    """Appends this process's standard output and error to the file."""
    output = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    for descriptor in (1, 2):
        os.dup2(output, descriptor)
    os.close(output)


def renew_thread_pool() -> None:
    """Makes torch replace the thread pool that a fork has invalidated, before any thread starts.

    Otherwise, the threads in which transformers loads weights race to replace it, and one can fail.
    """
    torch.set_num_threads(torch.get_num_threads())


def become(
    argv: list[str], said: str, cwd: str, environment: dict[str, str], leader: int | None
) -> None:
    """Turns a forked process into the program."""
    os.setpgid(0, leader or 0)
    renew_thread_pool()
    redirect_output(said)
    os.chdir(cwd)
    sys.path.insert(0, cwd)  # as python -m has it
    os.environ.clear()
    os.environ.update(environment)
    # A shell that runs the tests in the background makes them ignore Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.argv = argv
    try:
        if argv[0].endswith(".py"):
            runpy.run_path(argv[0], run_name="__main__")
        else:
            runpy.run_module(argv[0], run_name="__main__", alter_sys=True)
    finally:
        atexit._run_exitfuncs()  # as at the end of an interpreter


def forks_for_spawn() -> contextlib.AbstractContextManager[object]:
    """Context in which multiprocessing forks from the server what it would spawn. Arguments are
    pickled alike."""
    get_context = multiprocessing.get_context

    def forking_context(method: str | None = None) -> multiprocessing.context.BaseContext:
        return SERVER if method == "spawn" else get_context(method)

    return mock.patch.object(multiprocessing, "get_context", forking_context)


def on_ranks(function: Callable[..., None], arguments: tuple, ranks: int) -> None:
    """Calls the function with each rank and the arguments, each in a process of its own.

    This process prints their output at the end, so that pytest captures it.

    Raises:
        Exception: one of them failed.
    """
    with tempfile.NamedTemporaryFile("r", errors="replace") as output:
        try:
            torch.multiprocessing.start_processes(
                call_on_rank, (function, arguments, output.name), ranks, start_method="forkserver"
            )
        finally:
            sys.stderr.write(output.read())


def call_on_rank(rank: int, function: Callable[..., None], arguments: tuple, output: str) -> None:
    redirect_output(output)
    renew_thread_pool()
    function(rank, *arguments)
