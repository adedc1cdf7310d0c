"""Writes, links and removes the files of checkpoints, and tests whether a folder can hold them."""

import errno
import os
import pickle
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch.plugins.io import AsyncCheckpointIO, CheckpointIO, TorchCheckpointIO
from torch.distributed.checkpoint.api import CheckpointException

from rlzoo.errors import UserError, atomic_write, write_error
from rlzoo.models.checkpoints import UNFINISHED
from rlzoo.models.serialization.nested import CONTAINERS, Converter, KeyPath

TORCH_WRITES = re.compile(r"unexpected pos \d+|failed writing|file write failed")  # of torch.save
RESUME = "Then resume with ckpt_path=auto."


class RunCheckpointIO(CheckpointIO):
    """Writes the unfinished checkpoints of a run, and leaves all else to the Trainer's own plugin.

    Args:
        plugin: what the Trainer uses without rlzoo's `Checkpoint`.
        folder: of the run's checkpoints.
        publish: gets the path of a checkpoint that is complete, in the thread that wrote it.
    """

    def __init__(
        self,
        plugin: CheckpointIO,
        folder: Path,
        publish: Callable[[Path], None],
        asynchronous: bool,
    ) -> None:
        self.plugin: CheckpointIO = plugin.plugin if isinstance(plugin, RunCheckpointIO) else plugin
        self.folder = folder
        self.asynchronous = asynchronous
        writer = PublishingIO(self.plugin, publish)
        self.writer = AsyncCheckpointIO(writer) if asynchronous else writer

    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: Any, storage_options: Any | None = None
    ) -> None:
        if Path(path).parent != self.folder or not UNFINISHED.fullmatch(Path(path).name):
            self.plugin.save_checkpoint(checkpoint, path, storage_options=storage_options)
            return
        if self.asynchronous:  # Lightning copies only tensors, lists and dicts for its thread
            checkpoint = Converter(copy_if_object)(checkpoint)
        self.writer.save_checkpoint(checkpoint, path)

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        return self.plugin.load_checkpoint(*args, **kwargs)

    def remove_checkpoint(self, path: Any) -> None:
        self.plugin.remove_checkpoint(path)

    def teardown(self) -> None:
        try:
            self.writer.teardown()
        finally:
            self.plugin.teardown()


def copy_if_object(value: Any, path: KeyPath) -> Any:
    if type(value) in CONTAINERS or isinstance(value, torch.Tensor):
        return value
    return pickle.loads(pickle.dumps(value))  # `deepcopy` refuses some tensors that can be saved


class PublishingIO(TorchCheckpointIO):
    """Writes a checkpoint and publishes it.

    A user's plugin writes the file. Lightning's default does not, since it first makes a copy of
    the whole checkpoint in memory and another one in $TMPDIR.
    """

    def __init__(self, plugin: CheckpointIO, publish: Callable[[Path], None]) -> None:
        if isinstance(plugin, AsyncCheckpointIO):  # it would return before the file is complete
            plugin = plugin.checkpoint_io or TorchCheckpointIO()
        self.plugin = plugin
        self.publish = publish

    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: Any, storage_options: Any | None = None
    ) -> None:
        with removed_on_error(Path(path)):
            if type(self.plugin) is TorchCheckpointIO:
                write_state(checkpoint, Path(path))
            else:
                self.plugin.save_checkpoint(checkpoint, path, storage_options=storage_options)
            self.publish(Path(path))


def write_state(state: dict[str, Any], path: Path) -> None:
    """Saves to a file opened by Python, whose errors name the cause, such as a full disk."""
    with path.open("wb") as file:
        torch.save(state, file)


@contextmanager
def removed_on_error(partial: Path) -> Iterator[None]:
    """Removes an incomplete checkpoint if a save fails, which frees a full disk. The error then
    names the path and the cause."""
    try:
        yield
    except BaseException as error:
        shutil.rmtree(partial, ignore_errors=True)  # other ranks remove it at the same time
        with suppress(OSError):
            partial.unlink()
        explained = save_error(error, partial)
        if explained is error:
            raise
        raise explained from error


def save_error(error: BaseException, path: Path) -> BaseException:
    """The error that names why a checkpoint was not written; `error` if there is no better one."""
    if isinstance(error, CheckpointException):  # FSDP collects the errors of all ranks
        error, _ = error.failures[min(error.failures)]
    if not isinstance(error, OSError | RuntimeError):
        return error
    if explained := write_error(error, path, RESUME):
        return explained
    if isinstance(error, RuntimeError) and TORCH_WRITES.search(str(error)):
        if not isinstance(error.__context__, OSError):
            return OSError(errno.ENOSPC, "No space left on device", str(path))
        error = error.__context__
    if isinstance(error, OSError) and error.filename is None:
        return UserError(f"{path} could not be written: {error}. Check its file system. {RESUME}")
    return error


def folder_problem(folder: Path) -> str | None:
    """Tries the operations of a save, and returns the one that fails. It leaves no file."""
    operation = "create a file"
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(
            prefix=".rehearsal-", dir=existing_folder(folder), ignore_cleanup_errors=True
        ) as temporary:
            partial = Path(temporary, "step.partial")
            partial.write_bytes(b"rlzoo")
            operation = "rename a file"
            os.replace(partial, partial.with_name("step"))
            operation = "create a symbolic link, such as last.ckpt"
            replace_link(partial.with_name("last"), "step")
    except OSError as error:
        return f"rlzoo cannot {operation} ({error.strerror or error})"
    return None


def space_problem(folder: Path, num_bytes: int) -> str | None:
    """Says so if a folder has no room for the trained weights, which every checkpoint holds."""
    try:
        usage = shutil.disk_usage(existing_folder(folder))
    except OSError:
        return None
    if usage.total == 0 or usage.free >= num_bytes:  # some network file systems report no sizes
        return None
    return (
        f"the free space is {usage.free / 1e6:,.1f} MB, and the trained weights alone take"
        f" {num_bytes / 1e6:,.1f} MB"
    )


def existing_folder(folder: Path) -> Path:
    """The folder of checkpoints, or the run directory before the first save creates it."""
    return folder if os.path.lexists(folder) else folder.parent


def list_files(folder: Path, pattern: re.Pattern[str]) -> list[Path]:
    """Files and folders whose full name matches; none if the folder does not exist."""
    return [path for path in folder.glob("*") if pattern.fullmatch(path.name)]


def replace_checkpoint(partial: Path, target: Path) -> None:
    """Renames a file or a folder. If it is missing, the target stays as it is."""
    try:
        os.replace(partial, target)
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.EISDIR, errno.ENOTDIR):
            raise
        remove(target)  # only a file is replaced atomically
        os.replace(partial, target)


def replace_link(link: Path, name: str) -> None:
    """Replaces a link atomically by one to `name` in the same folder."""
    with atomic_write(link) as partial:
        remove(partial)
        partial.symlink_to(name)
        if link.is_dir() and not link.is_symlink():  # copied without preserving links
            remove(link)


def link_or_copy(source: Path, target: Path) -> None:
    """Gives a file a second name, or copies it where that is not possible. Checkpoints are replaced
    and never changed, so both are independent."""
    target.parent.mkdir(parents=True, exist_ok=True)
    if target.exists() and target.samefile(source):
        return
    with atomic_write(target) as partial:
        remove(partial)
        try:
            os.link(source, partial)
        except OSError:  # another file system, or one without hard links
            shutil.copyfile(source, partial)


def remove(path: Path) -> None:
    """Removes a file, link or folder, if it is there."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
