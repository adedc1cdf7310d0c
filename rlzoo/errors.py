"""`UserError`, `EnvironmentFailure`, and helpers for error messages."""

import errno
import functools
import os
import re
import shlex
import sys
import sysconfig
import traceback
from pathlib import Path

from rlzoo.redaction import redact

STANDARD_LIBRARY = Path(sysconfig.get_path("stdlib"))
# The values of OSError.errno that mean a full disk or quota.
FULL = (errno.ENOSPC, errno.EDQUOT)
# Matches the start of an error message of CUDA, cuBLAS, cuDNN, NCCL, Triton or vLLM's allocator.
# torch.compile puts the error's class name in front.
GPU_LIBRARY = re.compile(r"(\w+Error: )?(CUDA|cuBLAS|cuDNN|cuSOLVER|HIP|NCCL|Triton)", re.I)
ALLOCATION_FAILED = re.compile(r"out.of.memory|_ALLOC_FAILED|_DEVICE_ALLOCATION_FAILED", re.I)
# On a MIG slice, PyTorch's allocator fails like this while it words its out-of-memory error.
FULL_MIG_SLICE = re.compile(
    r"(\w+Error: )?NVML_SUCCESS == r INTERNAL ASSERT FAILED at .*CUDACachingAllocator"
)


class UserError(ValueError):
    """An error that the user can fix. Its message says what is wrong and what to change.

    `rlzoo.run` prints the message alone, without a stack trace. `debug=true` adds the trace once
    the checks of the settings have passed.
    """


class EnvironmentFailure(Exception):
    """Reports a failure that the policy cannot cause, such as a grader that is down.

    Raise it in an agent, a tool or a reward function. rlzoo treats it as an outage: the response
    neither trains nor counts in a baseline, and accuracies leave it out. From an agent or a tool,
    it counts toward `environment.max_failures`.

    Don't raise it for an error that a response can trigger. The policy would learn to trigger the
    error to avoid a low reward.
    """


def is_out_of_memory(error: BaseException) -> bool:
    """Returns whether an error means that the GPU of this process is out of memory.

    Only PyTorch's own allocator raises `torch.OutOfMemoryError`. Libraries that bypass it raise
    other RuntimeErrors, which only their text identifies. A lack of host memory does not count,
    since the remedies for a full GPU may need more host memory. Neither does an error that only
    quotes such a text, since it may be about the GPU of a server.
    """
    if not isinstance(error, RuntimeError):
        return False
    # The class is compared by name, since torch is slow to import.
    if type(error).__name__ == "OutOfMemoryError" or FULL_MIG_SLICE.match(str(error)):
        return True
    return bool(GPU_LIBRARY.match(str(error)) and ALLOCATION_FAILED.search(str(error)))


def write_error(
    error: BaseException, path: Path, next_step: str = ""
) -> OSError | UserError | None:
    """Returns a clear error for a write that hit a full disk or a file size limit.

    Returns None if `error` has another cause, or comes from a UserError, which already says what to
    do.

    Libraries written in C++ or Rust do not raise an OSError themselves. torch's error has one as
    its context, and safetensors quotes the error number in its message.

    Args:
        path: the file or its folder, for the message if the error does not name the file.
        next_step: advice that is appended to the message about the size limit.
    """
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, UserError):
        quoted = re.search(r"\(os error (\d+)\)", str(cause))
        code = cause.errno if isinstance(cause, OSError) else quoted and int(quoted[1])
        if isinstance(cause, OSError):
            # When a copy fails, `filename2` is its destination.
            path = cause.filename2 or cause.filename or path
        if code in FULL:
            return OSError(code, os.strerror(code), str(path))
        if code == errno.EFBIG:
            return UserError(
                f"{path} could not be written: a file would exceed the size limit of this process "
                "or the file system. Raise the limit (`ulimit -f unlimited`) or write to another "
                f"file system. {next_step}".rstrip()
            )
        cause = cause.__cause__ or cause.__context__
    return None


def convert_text(file: object) -> str:
    """Returns advice for the user on converting a text file of unknown encoding to UTF-8."""
    command = f"iconv -f WINDOWS-1252 -t UTF-8 {shlex.quote(str(file))} > NEW_FILE"
    return f"Save it as UTF-8, or convert it from its current encoding: {command}"


class UnreadableCheckpoint(UserError):
    """Raised for an unreadable checkpoint.

    The message names the file and the cause, but not the config setting that points to the file.
    """


def refuse_remote_run_dir(run_dir: object) -> None:
    """Raises a UserError if `run_dir` is a URL, which `Path` would treat as a local folder."""
    if "://" in str(run_dir):
        raise UserError(
            f"run_dir={run_dir} is a URL, but a run needs a directory that supports renames and "
            "links. Use a local path, and add Lightning's ModelCheckpoint to also save to a "
            "bucket."
        )


def shorten(text: str, max_chars: int = 80) -> str:
    """Cuts a text to at most `max_chars` characters, and marks the cut with dots."""
    return text if len(text) <= max_chars else f"{text[: max_chars - 3]}..."


def first_line(error: BaseException) -> str:
    lines = redact(str(error)).splitlines()
    return next((line.strip() for line in lines if line.strip()), repr(error))


@functools.cache
def is_user_code(file: str) -> bool:
    """Returns whether a source file is outside Python's library, installed packages and rlzoo."""
    path = Path(file)
    # The frames of Cython code, as in NumPy and pandas, do not say where it is installed.
    if path.suffix in (".pyx", ".pxd", ".pxi"):
        return False
    if "site-packages" in path.parts or "dist-packages" in path.parts or file.startswith("<"):
        return False
    return not (path.is_relative_to(STANDARD_LIBRARY) or path.is_relative_to(Path(__file__).parent))


def describe_raised(error: BaseException) -> str:
    """Describes an error by its type, its message and the line of code that caused it.

    That is the innermost line of the user's code, or else the line that raised the error.
    """
    frames = traceback.extract_tb(error.__traceback__)
    frame = next((x for x in reversed(frames) if is_user_code(x.filename)), frames[-1])
    text = one_line(error)
    file = frame.filename
    line = frame.lineno
    if isinstance(error, SyntaxError) and os.path.isfile(error.filename or ""):
        text = error.msg
        file = str(error.filename)
        line = error.lineno
    return f"{type(error).__name__}: {text} ({file}, line {line})"


def one_line(error: BaseException) -> str:
    # The text of an exception group gives only the number of its members.
    if isinstance(error, BaseExceptionGroup):
        members = (f"{type(member).__name__}: {one_line(member)}" for member in error.exceptions)
        return "; ".join(dict.fromkeys(members))
    return " ".join(redact(str(error)).split())


def print_stack_trace() -> None:
    """Prints the exception that is being handled, without the secrets that it may quote."""
    print(redact(traceback.format_exc()), end="", file=sys.stderr)


def check_at_least(key: str, value: float, low: float) -> None:
    # The negated comparison also rejects NaN.
    if not value >= low:
        raise UserError(f"{key} must be at least {low}, got {value}.")
