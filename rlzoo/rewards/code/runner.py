"""The runner process, which executes programs in separate Linux namespaces.

It is a command with the arguments SOCKET LIMITS.

`sandbox.py` starts the runner as a new process, so that its memory holds no expected outputs. The
runner forks a process for each test. With `isolation="full"`, the kernel ends all of these and
removes their files when the runner ends.
"""

import ast
import atexit
import builtins
import gc
import io
import json
import linecache
import math
import multiprocessing
import os
import random
import re
import resource
import shutil
import signal
import sys
import threading
import time
import types
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from functools import cache
from importlib import import_module
from multiprocessing.connection import Connection
from select import select
from typing import Any, NamedTuple, NoReturn

from rlzoo.rewards.code import isolation
from rlzoo.rewards.code.isolation import Limits
from rlzoo.rewards.code.results import PROGRAM_FILE, SCRIPT_FILE
from rlzoo.rewards.code.scripts import run_script
from rlzoo.rewards.worker import MAX_SLOWDOWN
from rlzoo.utils.linux_calls import memfd_create
from rlzoo.utils.signals import STOP_SIGNALS

ERROR_CHARS = 200
WRITERS = (io.TextIOWrapper, io.BufferedWriter)
# The result that is reported when the program passes a test script.
PASSED = "passed"
# The prefix of a test script's result if the script could not test the program.
UNRUNNABLE = "cannot be run: "
# The graders of LiveCodeBench, APPS and TACO import these modules before a program. The order
# matters, because later names replace earlier ones.
MODULES = (
    "string re datetime collections heapq bisect copy math random statistics itertools functools"
    " operator io sys json typing time fractions"
).split()
# Python's own builtins, recorded before `prepare` adds the names from `MODULES`.
PYTHON_BUILTINS = frozenset(vars(builtins))
# Matches the names of packages that are slow to import. The runner process imports them once,
# before it starts a program that mentions them.
PACKAGES = re.compile(
    r"\b(?:numpy|scipy|pandas|sympy|networkx|sklearn|numba|pytest)"
    r"(?:\.[a-z]\w*)*(?: import [a-z]\w*)?"
)


class Job(NamedTuple):
    """A request to run a program once, on one test."""

    program: str
    stdin: str
    call: str | None  # Python code that runs after the program
    # Whether the test's expected value comes from JSON, so that tuples must be compared as lists
    # and keys as strings; see `canonical`.
    from_json: bool
    output_kb: int  # KiB that the program may print
    is_script: bool  # whether `call` is a test script, not an expression


class Outcome(NamedTuple):
    """The result of running a program once."""

    ended: bool  # whether the process exited by itself and without an error
    # The CPU time, or the wall time divided by `MAX_SLOWDOWN` if that is larger.
    seconds: float
    output: str
    error: str
    is_clean: bool  # whether all files of the program could be removed


def serve(connection: Connection, limits: Limits, statm: int) -> None:
    """Runs the jobs that arrive over the connection, one at a time, and sends their outcomes.

    Args:
        statm: a descriptor of `/proc/self/statm`, which gives the size of this process. A program's
            memory limit is added to that size.
    """
    while True:
        try:
            job = Job(*connection.recv())
        except EOFError:
            return
        code = f"{job.program}\n{job.call}"
        for name in PACKAGES.findall(code.replace("np.", "numpy.")):
            import_package(name.replace(" import ", "."))
        # A script may use pytest's fixtures, such as `capsys`, without importing pytest.
        if job.is_script and "def test" in code:
            import_package("pytest")
        if job.is_script and "async def" in code:
            import_package("asyncio")
        stdin, stdout, result = map(memfd_create, ("stdin", "stdout", "result"))
        # stderr is a pipe, because a file would be subject to the limit on file size.
        errors, write_errors = os.pipe()
        os.write(stdin, job.stdin.encode(errors="replace"))
        os.lseek(stdin, 0, os.SEEK_SET)
        memory = resource.getpagesize() * int(os.pread(statm, 99, 0).split()[0])
        start = time.monotonic()
        child = os.fork()
        if child == 0:
            isolation.limit_process(limits._replace(output_kb=job.output_kb), memory)
            execute(job, (stdin, stdout, write_errors, result))
        os.close(write_errors)
        status, used, last_error = wait(child, MAX_SLOWDOWN * limits.seconds, errors)
        used = max(used, (time.monotonic() - start) / MAX_SLOWDOWN)
        file = stdout if job.call is None else result
        output = os.pread(file, 1024 * job.output_kb, 0).decode(errors="replace")
        error = last_error.decode(errors="replace")
        if status in (-signal.SIGXCPU, -signal.SIGKILL):
            error = f"over the limit of {limits.seconds:g} seconds"
            # Count a killed program as having used its whole time limit. The kernel may report less
            # CPU time than it counted when enforcing the limit.
            used = max(used, limits.seconds)
        elif status < 0:
            error = next((x.name for x in signal.Signals if x == -status), f"signal {-status}")
        for file in (stdin, stdout, result, errors):
            os.close(file)
        is_clean = limits.isolation != "full" or remove_files()
        last_line = error.strip().rpartition("\n")[2][:ERROR_CHARS]
        reply = Outcome(status == 0, used, output, last_line, is_clean)
        connection.send_bytes(json.dumps(reply).encode())


@cache
def import_package(name: str) -> None:
    """Pre-imports a module, so that the import does not count against a program's limits.

    An import takes seconds if the package has no compiled bytecode.
    """
    with suppress(Exception, SystemExit):
        import_module(name)
    if numpy := sys.modules.get("numpy"):
        vars(builtins)["np"] = numpy
        numpy.random.seed(0)
    gc.freeze()


def remove_files() -> bool:
    """Empties the programs' writable folder, and returns whether that succeeded.

    If files remain, the runner is replaced by a new one.
    """
    for entry in os.scandir(isolation.FOLDER):
        with suppress(OSError, RecursionError):
            if entry.is_dir(follow_symlinks=False):
                shutil.rmtree(entry.path)
            else:
                os.unlink(entry.path)
    return not os.listdir(isolation.FOLDER)


def wait(child: int, seconds: float, errors: int) -> tuple[int, float, bytes]:
    """Waits up to `seconds` for a process, then kills it and its descendants.

    Meanwhile it reads the pipe `errors`, because the processes would block once the pipe is full.

    Returns:
        The exit code (negative for a signal), the seconds of CPU time, and the end of stderr.
    """
    end = time.monotonic() + seconds
    status = -signal.SIGKILL
    used = 0.0
    text = b""
    is_open = True
    while True:
        try:
            pid, code, usage = os.wait4(-1, os.WNOHANG)
        except ChildProcessError:
            pid = -1  # No child process is left.
        if pid == child:
            status = os.waitstatus_to_exitcode(code)
            used = usage.ru_utime + usage.ru_stime
            end = 0.0
        if pid > 0:
            continue
        if pid == 0 and time.monotonic() > end:
            with suppress(ProcessLookupError):
                os.kill(-1 if os.getpid() == 1 else child, signal.SIGKILL)
        timeout = 0.0 if pid < 0 else 0.05 if is_open else 0.001
        is_ready = bool(select([errors] if is_open else [], (), (), timeout)[0])
        data = os.read(errors, 2**16) if is_ready else b""
        text = (text + data)[-4 * ERROR_CHARS :]
        is_open = bool(data) or (is_open and not is_ready)
        if pid < 0 and not data:
            return status, used, text


# The following functions run in the forked process of a program.


def execute(job: Job, files: Sequence[int]) -> NoReturn:
    """Runs a program and then its test code (`job.call`); writes the result to `files[-1]`."""
    status = 1
    try:
        os.setsid()
        # Unblock SIGTERM and the other stop signals, so that a program can use `Process.terminate`.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        # Move the files to the descriptors 0, 1, 2 and so on. Their current descriptors are higher,
        # so none is overwritten.
        for number, file in enumerate(files):
            os.dup2(file, number)
        os.closerange(len(files), isolation.MAX_FILES * 64)
        for number, name in enumerate(("stdin", "stdout", "stderr")):
            mode = "w" if number else "r"
            stream = open(number, mode, encoding="utf-8", errors="replace", closefd=False)
            for owner, key in ((sys, name), (sys, f"__{name}__"), (builtins, name)):
                setattr(owner, key, stream)
        sys.argv = [PROGRAM_FILE]
        # The seed is set after the fork, at which Python seeds `random` from the system.
        random.seed(0)
        # As in other graders, code under `if __name__ == "__main__"` does not run if the test calls
        # a function. KodCode's tests import the program as `solution`.
        main = types.ModuleType("solution" if job.call else "__main__")
        sys.modules["__main__"] = sys.modules["solution"] = main
        main.__file__ = PROGRAM_FILE
        for name, source in ((PROGRAM_FILE, job.program), (SCRIPT_FILE, job.call or "")):
            lines = [f"{line}\n" for line in source.split("\n")]
            # Register the source, so that `inspect.getsource` works in programs and tests.
            linecache.cache[name] = (len(source), None, lines, name)
        exec(compile(job.program, PROGRAM_FILE, "exec", dont_inherit=True), vars(main))
        if job.call is not None:
            result = run_call(job.call, job, vars(main))
            os.write(3, result.encode(errors="replace"))
        status = 0
    except SystemExit as end:
        status = int(end.code not in (None, 0) or job.call is not None)
    except BaseException as error:
        sys.stderr.write(f"{type(error).__name__}: {error}")
    finally:
        opened: list[Any] = []
        # Wait for threads, run exit handlers and flush files, as Python does at a program's end.
        if status == 0 and job.call is None:
            threading._shutdown()  # type: ignore[attr-defined]
            atexit._run_exitfuncs()
            opened = [value for value in vars(main).values() if isinstance(value, WRITERS)]
        outputs: list[Any] = [sys.stdout, sys.__stdout__, sys.stderr, *opened]
        for output in outputs:
            # The program may have replaced or closed the stream.
            with suppress(AttributeError, ValueError):
                output.flush()
        os._exit(status)


def run_call(call: str, job: Job, names: dict[str, Any]) -> str:
    """Evaluates a test's expression, and returns the value serialized by `canonical`.

    For a test script, it returns `PASSED` or the reason why the script cannot be run.
    """
    if job.is_script:
        if problem := run_script(call, names):
            return UNRUNNABLE + problem
        check_program_was_tested(call, names)
        return PASSED
    code = compile(call, SCRIPT_FILE, "eval", dont_inherit=True)
    result = canonical(eval(code, names), job.from_json)
    # Skip `check_program_was_tested` if the test directly calls a function of the program. That
    # check parses the call again, and large arguments could push a correct program over its time or
    # memory limit.
    function_name = call.partition("(")[0]
    if not callable(names.get(function_name)):
        check_program_was_tested(call, names)
    return result


def check_program_was_tested(call: str, program: dict[str, Any]) -> None:
    """Raises a NameError if a test uses a pre-imported function instead of the program.

    Otherwise every program would pass the task of writing `gcd`, which programs get without an
    import.
    """
    nodes = [*ast.walk(ast.parse(call))]
    variables = [node for node in nodes if isinstance(node, ast.Name)]
    assigned = {node.id for node in variables if isinstance(node.ctx, ast.Store)}
    used = {node.id for node in variables} - assigned
    used |= {node.name for node in nodes if isinstance(node, ast.alias)}
    defined = {name for name, value in program.items() if not isinstance(value, types.ModuleType)}
    # Every module has `__name__` and `__file__`, so they do not count as defined by the program.
    defined -= {"__name__", "__file__"}
    if used & defined or "solution" in used:
        return
    for name in sorted(used - PYTHON_BUILTINS):
        if callable(vars(builtins).get(name)):
            raise NameError(f"name {name!r} is not defined")


def canonical(value: object, from_json: bool = False) -> str:
    """Serializes a value so that equal values give the same text.

    Examples are 1, 1.0 and True, or sets in any order.

    Args:
        from_json: whether the expected value comes from JSON, which has neither tuples nor numeric
            keys. Tuples are then written as lists, and keys as strings.
    """

    def join(values: Iterable[object]) -> str:
        return ", ".join(canonical(value, from_json) for value in values)

    if isinstance(value, Mapping):
        if from_json:
            value = {str(key): item for key, item in value.items()}
        return f"dict({', '.join(sorted(join(item) for item in value.items()))})"
    if isinstance(value, Set):
        return f"set({', '.join(sorted(join([item]) for item in value))})"
    if isinstance(value, tuple) and not from_json:
        return f"({join(value)})"
    if isinstance(value, list | tuple):
        return f"[{join(value)}]"
    return canonical_scalar(value)


def canonical_scalar(value: object) -> str:
    if isinstance(value, str):
        return str.__repr__(value)  # A subclass, such as an enum, may have another `repr`.
    if isinstance(value, bytearray):
        return repr(bytes(value))
    if hasattr(value, "item"):  # Convert a NumPy scalar.
        value = value.item()
    if isinstance(value, complex):
        real = canonical_scalar(value.real)
        return f"complex({real}, {canonical_scalar(value.imag)})" if value.imag else real
    if isinstance(value, float | Fraction | Decimal) and math.isfinite(value):
        value = int(value) if value == int(value) else float(value)
    return repr(int(value) if isinstance(value, int) else value)


def prepare() -> None:
    """Sets up this Python interpreter, from which each program's process is forked.

    Common modules need no import, and the machine appears to have one CPU.
    """
    names: dict[str, Any] = {}
    exec("\n".join(f"from {name} import *" for name in MODULES), names)
    names |= {name: import_module(name) for name in MODULES}
    vars(builtins).update(names | vars(builtins))
    vars(builtins)["open"] = lambda file, *arguments, open=open, **options: open(
        0 if file == "/dev/stdin" else file, *arguments, **options
    )
    # Report one CPU, because process pools would start a process for each CPU.
    for name in ("cpu_count", "process_cpu_count"):
        setattr(os, name, lambda: 1)
    # The other start methods would import the program from its file, which does not exist.
    multiprocessing.set_start_method("fork")


if __name__ == "__main__":
    prepare()
    isolation.launch(Connection(int(sys.argv[1])), Limits(*json.loads(sys.argv[2])), serve)
