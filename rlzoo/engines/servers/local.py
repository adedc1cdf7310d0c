"""The server processes that a run or `rlzoo serve` starts on this machine."""

import importlib.util
import os
import re
import signal
import socket
import subprocess
import sys
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from rlzoo.engines.auto import missing_build_tools
from rlzoo.engines.base import ServerError
from rlzoo.engines.servers import vllm_main
from rlzoo.engines.servers.command import ServerSettings, inherited_variables
from rlzoo.engines.servers.http import Replicas
from rlzoo.engines.vllm.base import VLLMBase
from rlzoo.engines.vllm.errors import MAX_CAUSE
from rlzoo.errors import UserError
from rlzoo.utils import supervisor
from rlzoo.utils.network import LOCALHOST
from rlzoo.utils.optional_packages import install_command

# Matches the last line of a stack trace or of an argparse error. It also matches pydantic's "Value
# error, ...", since pydantic gives its reason on the line after the exception.
ERROR_LINE = re.compile(r"(?:\b\w*(?:Error|Exception): |(?<=\.py: )error: |Value error, ).*")
FOLLOWING_ERROR = re.compile(r"root cause|validation errors? for|EngineDeadError|\bWARNING\b")
# The cause of a crash is searched for in this many bytes at the end of a server's log.
LOG_TAIL = 2**17


class LocalServer:
    """One vLLM server, run by a supervisor process that stops it when this process ends.

    Args:
        port: the port to listen on; 0 picks a free one.
    """

    process: subprocess.Popen[bytes]  # the process of the supervisor, which starts the server

    def __init__(self, host: str, port: int, log_file: Path) -> None:
        self.reservation = reserve_port(host, port)
        self.port: int = self.reservation.getsockname()[1]
        self.address = http_address({"0.0.0.0": LOCALHOST, "::": "::1"}.get(host, host), self.port)
        self.log_file = log_file
        # The byte offset in the log file at which this server's output begins. Earlier servers may
        # have written to the same file.
        self.log_start = 0

    def start(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        """Starts the server under its supervisor, in a new process session.

        Ctrl-C then does not reach the server, which the run still needs to finish its step.
        """
        script = [sys.executable, "-P", supervisor.__file__, str(os.getpid())]
        self.log_file.parent.mkdir(parents=True, exist_ok=True)
        with self.log_file.open("ab") as log:
            self.log_start = log.tell()
            self.process = subprocess.Popen(
                [*script, *vllm_main.keep_signal_mask(command)],
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def why_ended(self) -> str | None:
        """Returns why the server has ended, or None if it is still running."""
        code = self.process.poll()
        if code is None:
            return None
        if code in (-signal.SIGKILL, 128 + signal.SIGKILL):
            return f"it was killed, possibly because it ran out of CPU memory; see {self.log_file}"
        if not self.log_file.exists():
            return f"it exited with code {code}"
        with self.log_file.open("rb") as log:
            log.seek(max(self.log_start, self.log_file.stat().st_size - LOG_TAIL))
            cause = logged_cause(log.read().decode(errors="replace"))
        return f"it exited with code {code}: {cause}; see {self.log_file}"


class LocalServers:
    """A group of vLLM servers on this machine. The constructor starts them without waiting.

    Args:
        gpus: for each server, the GPUs that it runs on.
        key: the API key that requests must carry. It is passed in the environment, which other
            users cannot read.
        first_port: the port of the first server; the others use the following ports. 0 picks free
            ports.
    """

    def __init__(
        self,
        model: VLLMBase,
        settings: ServerSettings,
        gpus: Sequence[Sequence[str]],
        key: str | None,
        *,
        host: str = LOCALHOST,
        first_port: int = 0,
    ) -> None:
        check_installation(on_gpu=any(gpus))
        self.servers: list[LocalServer] = []
        self.stop = weakref.finalize(self, stop_servers, self.servers, os.getpid())
        inherited = inherited_variables() | {"VLLM_API_KEY": key or ""}
        try:
            for index, own_gpus in enumerate(gpus):
                log_file = model.log_file.with_suffix(f".server{index}.log")
                server = LocalServer(host, first_port + index if first_port else 0, log_file)
                command = settings.command(model, host, server.port)
                server.start(command, inherited | settings.variables(own_gpus, host))
                self.servers.append(server)
        except BaseException:
            self.stop()
            raise

    @property
    def addresses(self) -> list[str]:
        return [server.address for server in self.servers]

    def why_ended(self, address: str) -> str | None:
        return self.servers[self.addresses.index(address)].why_ended()

    def check_starting(self) -> None:
        """Raises a ServerError if a server has ended."""
        for index, server in enumerate(self.servers):
            if reason := server.why_ended():
                raise ServerError(
                    f"vLLM server {index} could not start: {reason}. Check its arguments in"
                    " engine.options, or set engine=transformers to run without vLLM."
                )

    def wait_for_start(self, replicas: Replicas) -> None:
        """Raises a ServerError unless all servers answer in time."""
        if late := replicas.wait_for_start(self.check_starting):
            index = self.addresses.index(late[0])
            raise ServerError(
                f"vLLM server {index} did not start within engine.timeout={replicas.timeout:g}"
                f" seconds. Increase the timeout if {self.servers[index].log_file} shows progress."
            )


def stop_servers(servers: Sequence[LocalServer], owner: int) -> None:
    """Stops the servers, and waits until all their processes have ended."""
    # Only the process that started the servers may stop them. Its forked children also run this
    # finalizer when they exit.
    if os.getpid() != owner:
        return
    for server in servers:
        server.process.send_signal(supervisor.STOP_REQUEST)
    for server in servers:
        has_cleaned_up = server.process.wait() >= 0
        # If the supervisor was killed before it could clean up, its server's processes are killed
        # here. This is skipped if another process has reused the supervisor's process id.
        if not has_cleaned_up and not psutil.pid_exists(server.process.pid):
            supervisor.kill_members(server.process.pid)
        server.reservation.close()


def check_installation(on_gpu: bool) -> None:
    if importlib.util.find_spec("vllm") is None:
        raise UserError(
            f"A server needs vLLM, which is not installed. Install it: {install_command('vllm')}."
        )
    if on_gpu and (missing := missing_build_tools()) is not None:
        raise UserError(f"A vLLM server cannot start: {missing}")


def reserve_port(host: str, port: int) -> socket.socket:
    """Binds a socket to a port, so that no other program is given the port while vLLM starts.

    The socket does not listen, so vLLM can still bind the same port.
    """
    reservation = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    # Closed connections of an earlier server may linger on a port that the user chose. SO_REUSEADDR
    # lets the socket bind that port anyway.
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, port != 0)
    try:
        reservation.bind((host, port))
    except (OSError, OverflowError) as error:
        reservation.close()
        raise UserError(
            f"A server cannot listen on port {port} of {host}: {error}. Pass a different --port or"
            " --host to `rlzoo serve`."
        ) from error
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
    return reservation


def http_address(host: str, port: int) -> str:
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def logged_cause(log: str) -> str:
    """Extracts the cause of a crash from a server's log.

    The cause is the last error that is not just a consequence of another error. If the log has no
    such error, it returns the last line.
    """
    lines = log.strip().splitlines() or ["it wrote nothing"]
    matches = (ERROR_LINE.search(line) for line in lines if not FOLLOWING_ERROR.search(line))
    errors = [match[0] for match in matches if match]
    return (errors or lines)[-1][:MAX_CAUSE].rstrip(". ")
