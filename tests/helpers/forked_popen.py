"""A `Popen` that forks `python -m MODULE` and `python SCRIPT` from the server of forked.py."""

import atexit
import ctypes
import os
import runpy
import subprocess
import sys
from multiprocessing import spawn
from multiprocessing.connection import Connection
from unittest import mock

from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler

from rlzoo.rewards import watchdog
from rlzoo.utils import supervisor
from tests.helpers.forked import SERVER, renew_thread_pool

IN_NAMESPACE = ["ip", "netns", "exec"]


def python_arguments(command):
    return [argument for argument in command[1:] if argument not in ("-P", "-u")]


class ForkedPopen(subprocess.Popen):
    """Pipes, environment, session and exit code are as usual. Other commands start as usual."""

    forked = None
    forks_children = False

    def __init__(self, args, **options):
        self.options = options
        super().__init__(args, **options)

    def can_fork(self, command):
        is_program = command[0] == sys.executable and python_arguments(command)[0] != "-c"
        # The parent of a forked program would be the server.
        watches_parent = supervisor.__file__ in command or watchdog.__file__ in command
        return is_program and not watches_parent and "pass_fds" not in self.options

    def _execute_child(self, args, *rest):
        command, network = [*map(str, args)], f"/proc/{os.getpid()}/ns/net"
        if command[:3] == IN_NAMESPACE:
            command, network = command[4:], f"/run/netns/{command[3]}"
        if not self.can_fork(command):
            super()._execute_child(args, *rest)
            return
        argv = python_arguments(command)
        pipes = rest[9:15]  # both ends of stdin, stdout and stderr; -1 if it is inherited
        stdin, _, _, stdout, _, stderr = pipes
        ends = [own if end == -1 else end for own, end in enumerate((stdin, stdout, stderr))]
        streams = [Connection(os.dup(end)) for end in ends]  # which multiprocessing can pass on
        environment = dict(self.options.get("env") or os.environ)
        new_session = self.options.get("start_new_session", False)
        place = (self.options.get("cwd") or os.getcwd(), network, new_session)
        arguments = (argv, streams, environment, *place, self.forks_children)
        self.forked = SERVER.Process(target=become, args=arguments)
        with mock.patch.object(spawn, "get_preparation_data", without_main):
            self.forked.start()
        self.pid = self.forked.pid
        for stream in streams:
            stream.close()
        self._close_pipe_fds(*pipes)

    def poll(self):
        if self.forked is None:
            return super().poll()
        self.returncode = self.forked.exitcode
        return self.returncode

    def wait(self, timeout=None):
        if self.forked is None:
            return super().wait(timeout)
        self.forked.join(timeout)
        if self.poll() is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode


class ForkedLauncher(ForkedPopen):
    """The ranks that the program starts, by torchrun or by Lightning, are forked too."""

    forks_children = True


def run_launcher(command, cwd):
    """The output of a program that starts ranks and must succeed."""
    with ForkedLauncher(
        command, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        output, errors = process.communicate(timeout=600)
    assert process.returncode == 0, errors.decode()[-3000:]
    return output.decode()


def without_main(name, prepare=spawn.get_preparation_data):
    """What multiprocessing gives a new process, without the main program to run again."""
    return {key: value for key, value in prepare(name).items() if not key.startswith("init_main")}


def join_network(namespace):
    """Moves this process to a network namespace, unless it is there."""
    if not os.path.samefile(namespace, "/proc/self/ns/net"):
        with open(namespace) as file:
            assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0, namespace


def become(argv, streams, environment, cwd, network, new_session, forks_children):
    """Turns a forked process into the program."""
    renew_thread_pool()
    os.chdir(cwd)
    if sys.platform == "linux":
        join_network(network)
    if forks_children:
        subprocess.Popen = subprocess_handler.Popen = ForkedPopen
    if new_session:
        os.setsid()
    for descriptor, stream in enumerate(streams):
        os.dup2(stream.fileno(), descriptor)
        stream.close()
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, closefd=False)  # noqa: SIM115
    os.environ.clear()
    os.environ.update(environment)
    try:
        if argv[0] == "-m":
            sys.argv = argv[1:]
            runpy.run_module(argv[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = argv
            runpy.run_path(argv[0], run_name="__main__")
    finally:
        atexit._run_exitfuncs()  # as at the end of an interpreter
