"""Runs programs in namespaces of their own; a command with the arguments SOCKET LIMITS.

`sandbox.py` starts it as a new process, whose memory has no expected outputs. It forks a
process for each test. The kernel ends all of them with it, and removes their files.
"""

import ast
import atexit
import builtins
import gc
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
from collections.abc import Iterable, Sequence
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
from rlzoo.utils.signals import STOP_SIGNALS

ERROR_CHARS = 200
PASSED = "passed"  # the result of a test script that finds no fault
UNRUNNABLE = "cannot be run: "  # begins the result of one that says nothing about the program
# What graders of LiveCodeBench, APPS and TACO import before a program, in an order in which later
# names replace earlier ones
MODULES = (
    "string re datetime collections heapq bisect copy math random statistics itertools functools"
    " operator io sys json typing time fractions"
).split()
PYTHON_BUILTINS = frozenset(vars(builtins))  # `prepare` adds the names of those modules
PACKAGES = re.compile(  # whose import takes long
    r"\b(?:numpy|scipy|pandas|sympy|networkx|sklearn|numba|pytest)"
    r"(?:\.[a-z]\w*)*(?: import [a-z]\w*)?"
)


class Job(NamedTuple):
    """One run of a program."""

    program: str
    stdin: str
    call: str | None  # Python that is run after the program
    from_json: bool  # see `canonical`
    output_kb: int  # KiB that it may print
    is_script: bool  # whether `call` is a test script, not an expression


class Outcome(NamedTuple):
    """What a process did."""

    ended: bool  # by itself and without an error
    seconds: float  # of processor time, but at least the wall time divided by `MAX_SLOWDOWN`
    output: str
    error: str
    is_clean: bool  # no file is left


def serve(connection: Connection, limits: Limits, statm: int) -> None:
    """Runs one program after the other.

    Args:
        statm: the open file with the size of this process; limits of memory are added to it.
    """
    while True:
        try:
            job = Job(*connection.recv())
        except EOFError:
            return
        code = f"{job.program}\n{job.call}"
        for name in PACKAGES.findall(code.replace("np.", "numpy.")):
            import_package(name.replace(" import ", "."))
        if job.is_script and "def test" in code:  # fixtures such as `capsys` need no import
            import_package("pytest")
        if job.is_script and "async def" in code:
            import_package("asyncio")
        stdin, stdout, result = map(isolation.memory_file, ("stdin", "stdout", "result"))
        errors, write_errors = os.pipe()  # a file would have a limit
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
            used = max(used, limits.seconds)  # the kernel's count for the limit may be ahead
        elif status < 0:
            error = signal.Signals(-status).name
        for file in (stdin, stdout, result, errors):
            os.close(file)
        is_clean = limits.isolation != "full" or remove_files()
        last_line = error.strip().rpartition("\n")[2][:ERROR_CHARS]
        reply = Outcome(status == 0, used, output, last_line, is_clean)
        connection.send_bytes(json.dumps(reply).encode())


@cache
def import_package(name: str) -> None:
    """Imports a module that programs use once for all of them, outside of their limits: where
    packages are not compiled, it takes seconds."""
    with suppress(Exception, SystemExit):
        import_module(name)
    if numpy := sys.modules.get("numpy"):
        vars(builtins)["np"] = numpy
        numpy.random.seed(0)
    gc.freeze()


def remove_files() -> bool:
    """Empties the folder of programs. False if something is left: then the runner is replaced."""
    for entry in os.scandir(isolation.FOLDER):
        with suppress(OSError, RecursionError):
            if entry.is_dir(follow_symlinks=False):
                shutil.rmtree(entry.path)
            else:
                os.unlink(entry.path)
    return not os.listdir(isolation.FOLDER)


def wait(child: int, seconds: float, errors: int) -> tuple[int, float, bytes]:
    """Waits for a process, at most `seconds`, and ends it with all that it started. Reads what they
    write to the pipe `errors`, or they would wait.

    Returns:
        The exit code, negative for a signal; the seconds of processor time; the last errors.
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
            pid = -1  # nothing is left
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


# In the process of a program


def execute(job: Job, files: Sequence[int]) -> NoReturn:
    """Runs a program as `__main__`, then the call, whose value it writes to the last file."""
    status = 1
    try:
        os.setsid()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)  # `Process.terminate` needs one
        for number, file in enumerate(files):  # files have higher numbers
            os.dup2(file, number)
        os.closerange(len(files), isolation.MAX_FILES * 64)
        for number, name in enumerate(("stdin", "stdout", "stderr")):
            mode = "w" if number else "r"
            stream = open(number, mode, encoding="utf-8", errors="replace", closefd=False)
            for owner, key in ((sys, name), (sys, f"__{name}__"), (builtins, name)):
                setattr(owner, key, stream)
        sys.argv = [PROGRAM_FILE]
        # As in other graders, calls do not run what follows `if __name__ == "__main__"`. Tests of
        # KodCode import the program as `solution`.
        main = types.ModuleType("solution" if job.call else "__main__")
        sys.modules["__main__"] = sys.modules["solution"] = main
        main.__file__ = PROGRAM_FILE
        for name, source in ((PROGRAM_FILE, job.program), (SCRIPT_FILE, job.call or "")):
            lines = [f"{line}\n" for line in source.split("\n")]
            linecache.cache[name] = (len(source), None, lines, name)  # for `inspect.getsource`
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
        if status == 0 and job.call is None:  # as Python does at the end of a program
            threading._shutdown()  # type: ignore[attr-defined]
            atexit._run_exitfuncs()
        for output in (sys.stdout, sys.__stdout__, sys.stderr):
            with suppress(AttributeError, ValueError):  # replaced or closed
                output.flush()  # type: ignore[union-attr]
        os._exit(status)


def run_call(call: str, job: Job, names: dict[str, Any]) -> str:
    """The value of an expression, as `canonical` writes it. For a script, `PASSED` or why it cannot
    be run."""
    if job.is_script:
        if problem := run_script(call, names):
            return UNRUNNABLE + problem
        check_program_was_tested(call, names)
        return PASSED
    code = compile(call, SCRIPT_FILE, "eval", dont_inherit=True)
    result = canonical(eval(code, names), job.from_json)
    # Parsing large arguments again would count towards the limits of a correct program.
    function_name = call.partition("(")[0]
    if not callable(names.get(function_name)):
        check_program_was_tested(call, names)
    return result


def check_program_was_tested(call: str, program: dict[str, Any]) -> None:
    """Raises a NameError if a test has used nothing of the program, but a function that needs no
    import. Otherwise every program would solve the task to write `gcd`."""
    nodes = [*ast.walk(ast.parse(call))]
    variables = [node for node in nodes if isinstance(node, ast.Name)]
    assigned = {node.id for node in variables if isinstance(node.ctx, ast.Store)}
    used = {node.id for node in variables} - assigned
    used |= {node.name for node in nodes if isinstance(node, ast.alias)}
    defined = {name for name, value in program.items() if not isinstance(value, types.ModuleType)}
    defined -= {"__name__", "__file__"}  # every module has them
    if used & defined or "solution" in used:
        return
    for name in sorted(used - PYTHON_BUILTINS):
        if callable(vars(builtins).get(name)):
            raise NameError(f"name {name!r} is not defined")


def canonical(value: object, from_json: bool = False) -> str:
    """A text that is the same for equal values: 1, 1.0 and True, or sets in any order.

    Args:
        from_json: whether the expected value is from JSON, which has neither tuples nor keys that
            are numbers: lists and texts stand for them.
    """

    def join(values: Iterable[object]) -> str:
        return ", ".join(canonical(value, from_json) for value in values)

    if isinstance(value, dict):
        if from_json:
            value = {str(key): item for key, item in value.items()}
        return f"dict({', '.join(sorted(join(item) for item in value.items()))})"
    if isinstance(value, set | frozenset):
        return f"set({', '.join(sorted(join([item]) for item in value))})"
    if isinstance(value, tuple) and not from_json:
        return f"({join(value)})"
    if isinstance(value, list | tuple):
        return f"[{join(value)}]"
    if hasattr(value, "item"):  # a number of numpy
        value = value.item()
    if isinstance(value, float | Fraction | Decimal) and math.isfinite(value):
        value = int(value) if value == int(value) else float(value)
    return repr(int(value) if isinstance(value, int) else value)


def prepare() -> None:
    """What programs find: names that they need not import, one processor, and the same random
    numbers in every run."""
    names: dict[str, Any] = {}
    exec("\n".join(f"from {name} import *" for name in MODULES), names)
    names |= {name: import_module(name) for name in MODULES}
    vars(builtins).update(names | vars(builtins))
    vars(builtins)["open"] = lambda file, *arguments, open=open, **options: open(
        0 if file == "/dev/stdin" else file, *arguments, **options
    )
    for name in ("cpu_count", "process_cpu_count"):  # pools would start as many processes
        setattr(os, name, lambda: 1)
    random.seed(0)
    if sys.version_info >= (3, 14):
        multiprocessing.set_start_method("fork")  # others import the program from its file


if __name__ == "__main__":
    prepare()
    isolation.launch(Connection(int(sys.argv[1])), Limits(*json.loads(sys.argv[2])), serve)
