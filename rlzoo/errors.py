"""The exception for mistakes that users can fix, and files that are written whole or not at all."""

import errno
import json
import os
import re
import sysconfig
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module, metadata
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement

FULL = (errno.ENOSPC, errno.EDQUOT)  # what writing to a full disk raises, as OSError.errno
# How the messages of CUDA, cuBLAS, cuDNN, NCCL, Triton and vLLM's allocator begin. torch.compile
# puts the class of the error before them.
GPU_LIBRARY = re.compile(r"(\w+Error: )?(CUDA|cuBLAS|cuDNN|cuSOLVER|HIP|NCCL|Triton)", re.I)
ALLOCATION_FAILED = re.compile(r"out.of.memory|_ALLOC_FAILED|_DEVICE_ALLOCATION_FAILED", re.I)


class UserError(ValueError):
    """Something the user can fix; the message names what was found and what to change.

    `rlzoo.run` prints the message alone, without a stack trace, unless `debug=true`.
    """


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an error means that the GPU of this process is full.

    Only PyTorch's own allocator raises `torch.OutOfMemoryError`. Libraries that allocate past it
    raise other RuntimeErrors, which only their text identifies. A lack of host memory does not
    count, since what relieves a GPU may need more of it. Neither does an error that only quotes
    such a text, since that may be about the GPU of a server.
    """
    if not isinstance(error, RuntimeError):
        return False
    if type(error).__name__ == "OutOfMemoryError":  # by name, since torch is slow to import
        return True
    return bool(GPU_LIBRARY.match(str(error)) and ALLOCATION_FAILED.search(str(error)))


def write_error(
    error: BaseException, path: Path, next_step: str = ""
) -> OSError | UserError | None:
    """The error to raise if a file could not be written because the disk is full or the file is
    larger than allowed; None if `error` has another cause, or comes from a UserError, which already
    says what to do.

    Libraries written in C++ or Rust do not raise an OSError themselves: torch's has one as its
    context, and safetensors quotes the number in its message.

    Args:
        path: the file, or the folder that it is in; named if the error does not name the file.
        next_step: what to do once a larger file is allowed.
    """
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, UserError):
        quoted = re.search(r"\(os error (\d+)\)", str(cause))
        code = cause.errno if isinstance(cause, OSError) else quoted and int(quoted[1])
        if isinstance(cause, OSError):
            path = cause.filename2 or cause.filename or path  # the second is what a copy writes
        if code in FULL:
            return OSError(code, os.strerror(code), str(path))
        if code == errno.EFBIG:
            return UserError(
                f"{path} could not be written: a file would exceed the largest size that this"
                " process or the file system allows. Raise the limit (`ulimit -f unlimited`) or"
                f" write to another file system. {next_step}".rstrip()
            )
        cause = cause.__cause__ or cause.__context__
    return None


@contextmanager
def atomic_write(path: Path, rank: int = 0) -> Iterator[Path]:
    """Yields a temporary path beside `path`, and renames that file to `path` when the block ends.

    So `path` is never half written. After an error the temporary file is removed, since on a full
    disk it would take the last room.

    Args:
        rank: of this process, if several may write the file at once.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.{rank}.partial" if rank else f"{path.name}.partial")
    try:
        yield temporary
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def write_json(path: Path, content: Any, rank: int = 0) -> None:
    """Writes a JSON file with `atomic_write`."""
    text = json.dumps(content, indent=2) + "\n"
    with atomic_write(path, rank) as temporary:
        temporary.write_text(text, encoding="utf-8")


def install_command(extra: str) -> str:
    """The command that installs the packages of an optional feature.

    It names the packages themselves, because pip cannot find rlzoo by name: a checkout or a git URL
    is where it comes from.

    Args:
        extra: of `options.extras_require` in setup.cfg, such as "peft".
    """
    packages = extra_packages(extra)
    # Or DeepSpeed's setup.py stops on a machine with a GPU and without nvcc.
    variable = "DS_IGNORE_CUDA_DETECTION=1 " if extra in ("deepspeed", "train") else ""
    if not packages:  # a checkout that is not installed, or is newer than its installation
        return f"{variable}pip install -e '.[{extra}]'"
    return f"{variable}pip install {' '.join(packages)}"


def extra_packages(extra: str) -> list[str]:
    """The quoted requirements that an extra of the installed rlzoo adds, with those of the extras
    that it includes."""
    try:
        requirements = metadata.requires("rlzoo-llm") or []
    except metadata.PackageNotFoundError:
        return []
    packages = []
    for requirement in map(Requirement, requirements):
        marker = requirement.marker
        if not marker or not marker.evaluate({"extra": extra}) or marker.evaluate({"extra": ""}):
            continue
        requirement.marker = None
        if requirement.name == "rlzoo-llm":
            packages += [x for name in sorted(requirement.extras) for x in extra_packages(name)]
        else:
            packages.append(f"'{requirement}'")
    return list(dict.fromkeys(packages))


def import_optional(module: str, extra: str, purpose: str) -> Any:
    """Imports a module of an optional package.

    Args:
        extra: see `install_command`.
        purpose: what needs the package; the start of the error message.

    Raises:
        UserError: the package is not installed.
    """
    try:
        return import_module(module)
    except ImportError as error:
        raise UserError(
            f"{purpose} needs {module.partition('.')[0]}, which is not installed ({error})."
            f" Install it: {install_command(extra)}"
        ) from error


def convert_text(file: object) -> str:
    """What to do with a text file whose encoding is unknown."""
    command = f"iconv -f WINDOWS-1252 -t UTF-8 {file} > NEW_FILE"
    return f"Save it as UTF-8, or convert it from the encoding that it has: {command}"


class UnreadableCheckpoint(UserError):
    """The message names the file and the cause, but not the setting that has led to it."""


def refuse_remote_run_dir(run_dir: object) -> None:
    """Raises a UserError for a URL, which a path would turn into the name of a local folder."""
    if "://" in str(run_dir):
        raise UserError(
            f"run_dir={run_dir} is a URL, but a run needs a folder with renames and links. Name"
            " one, and add Lightning's ModelCheckpoint to save to a bucket too."
        )


def first_line(error: BaseException) -> str:
    return next((line.strip() for line in str(error).splitlines() if line.strip()), repr(error))


def is_user_code(file: str) -> bool:
    """Whether a source file belongs neither to Python, nor to an installed package or rlzoo."""
    path = Path(file)
    is_installed = {"site-packages", "dist-packages"} & set(path.parts)
    is_built_in = path.is_relative_to(sysconfig.get_path("stdlib")) or file.startswith("<")
    return not (is_installed or is_built_in or path.is_relative_to(Path(__file__).parent))


def describe_raised(error: BaseException) -> str:
    """Type and message of an error, and the last line of the user's code that led to it, or else
    the line that raised it."""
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
    if isinstance(error, BaseExceptionGroup):  # its own text only counts its members
        members = (f"{type(member).__name__}: {one_line(member)}" for member in error.exceptions)
        return "; ".join(dict.fromkeys(members))
    return " ".join(str(error).split())


def check_at_least(key: str, value: float, low: float) -> None:
    if not value >= low:  # NaN is not either
        raise UserError(f"{key} must be at least {low}, got {value}.")
