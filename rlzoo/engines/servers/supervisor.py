"""Runs one server, and ends all its processes when it ends or its owner does, even by SIGKILL.

    python supervisor.py OWNER_PID PATTERN COMMAND...

The owner starts this script in a new session, whose processes are then those of the server. PATTERN
matches the folders of weights that a killed owner may leave. The script does not import rlzoo.
"""

import glob
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil

# These may reach all processes of a job, and the run needs its servers to finish the step.
JOB_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
STOP_REQUEST = signal.SIGALRM  # the owner sends it to end the server
POLL_SECONDS = 0.1
TRACKER_SECONDS = 5.0  # in which Python's resource tracker removes what its processes have left
KILL_SECONDS = 60.0  # in which a killed process gives back its GPU
# The shared memory of Python, of NCCL, and of vLLM's ranks on a CPU, in /proc/PID/maps
SHARED_MEMORY = re.compile(r" (/dev/shm/(?:psm_|nccl-|[^/\n]*cpushm)[^/\n]*)$", re.MULTILINE)


def supervise(owner: int, pattern: str, command: list[str]) -> int:
    """Returns the server's exit code as a shell reports it."""
    stop_requests = []
    signal.signal(STOP_REQUEST, lambda number, _: stop_requests.append(number))
    # The server inherits the mask. It would replace SIG_IGN by its own handlers.
    signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS)
    with tempfile.TemporaryDirectory(prefix="") as sockets:  # whose paths have at most 107 bytes
        server = subprocess.Popen(command, env={"VLLM_RPC_BASE_PATH": sockets, **os.environ})
        while server.poll() is None and os.getppid() == owner and not stop_requests:
            time.sleep(POLL_SECONDS)
        kill_members(os.getpid())
    if os.getppid() != owner:
        for folder in glob.glob(pattern):
            shutil.rmtree(folder, ignore_errors=True)
    code = server.wait()
    return code if code >= 0 else 128 - code


def kill_members(leader: int) -> None:
    """Kills the processes of a session, except its leader, and removes their shared memory. A
    server has nothing to save, and its own shutdown would wait for requests."""
    began = time.monotonic()
    files = set()
    while (members := session_members(leader)) and time.monotonic() - began < KILL_SECONDS:
        spares_tracker = time.monotonic() - began < TRACKER_SECONDS
        for process in members:
            with suppress(OSError):
                maps = Path(f"/proc/{process.pid}", "maps").read_text()
                files.update(SHARED_MEMORY.findall(maps))
            with suppress(psutil.Error):
                if not (spares_tracker and "resource_tracker" in " ".join(process.cmdline())):
                    process.kill()
        time.sleep(POLL_SECONDS)
    for file in files:
        Path(file).unlink(missing_ok=True)


def session_members(leader: int) -> list[psutil.Process]:
    members = []
    for pid in psutil.pids():
        with suppress(OSError, psutil.Error):  # it has ended
            if pid != leader and os.getsid(pid) == leader:
                process = psutil.Process(pid)
                if process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1:
                    members.append(process)
    return members


if __name__ == "__main__":
    sys.exit(supervise(int(sys.argv[1]), sys.argv[2], sys.argv[3:]))
