"""The reader of all checkpoint files: torch's `weights_only`, with settings and NumPy's values."""

import pickle
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from lightning.fabric.utilities.data import AttributeDict
from torch import Tensor, serialization

from rlzoo.errors import UnreadableCheckpoint, first_line
from rlzoo.models.serialization.nested import (
    ATTRIBUTE_DICTS,
    Converter,
    KeyPath,
    with_attribute_access,
)
from rlzoo.models.serialization.stand_ins import (
    STAND_INS,
    ConfigContainer,
    Pickled,
    allowed_globals,
    restore_mapping,
)

_lock = threading.RLock()  # torch has one list of allowed classes for all threads


class RefusedObject(UnreadableCheckpoint, pickle.UnpicklingError):
    """A file holds an object that cannot be read without running code."""


def load_safely(file: Any, map_location: Any = "cpu", **options: Any) -> Any:
    """`torch.load` of a path or a stream, which runs no code and resolves no `${...}`.

    It also reads the classes that the program has allowed with `add_safe_globals`.

    Raises:
        RefusedObject: the file holds an object of another class.
    """
    rewind_to = file.tell() if hasattr(file, "seek") else None
    try:
        with stand_ins_allowed():
            state = serialization.load(file, map_location, weights_only=True, **options)
        return restore_attribute_access(replace_stand_ins(state))
    except pickle.UnpicklingError as error:
        if rewind_to is not None:
            file.seek(rewind_to)
        name = file if rewind_to is None else getattr(file, "name", "The checkpoint")
        raise RefusedObject(
            f"{name} cannot be read without running code from it: {refusal_reason(error)}. If you"
            " trust the file, resume with trainer.fit(..., weights_only=False), or replace the"
            " object by plain values. For a class of your own,"
            " torch.serialization.add_safe_globals is enough."
        ) from error


def refusal_reason(error: BaseException) -> str:
    """The cause of an error of `weights_only`, without torch's page of advice."""
    cause = error.__context__
    message = first_line(cause if isinstance(cause, pickle.UnpicklingError) else error)
    match = re.search(r"GLOBAL (\S+)", message)
    return f"it holds a {match[1]}" if match else message


@contextmanager
def stand_ins_allowed() -> Iterator[None]:
    """Unlike torch's `safe_globals`, this leaves the program's own entries as they were."""
    with _lock:
        allowed = allowed_globals()
        registered = serialization.get_safe_globals()
        allowed += [entry for entry in registered if global_name(entry) not in STAND_INS]
        set_safe_globals(allowed)
        try:
            yield
        finally:
            set_safe_globals(registered)


def global_name(entry: Any) -> str:
    return entry[1] if isinstance(entry, tuple) else f"{entry.__module__}.{entry.__qualname__}"


def set_safe_globals(entries: list[Any]) -> None:
    serialization.clear_safe_globals()
    serialization.add_safe_globals(entries)


def replace_stand_ins(state: Any) -> Any:
    def restore(value: Any, path: KeyPath) -> Any:
        if value is ConfigContainer:  # Lightning saves the class of the hyperparameters
            return AttributeDict
        if isinstance(value, Pickled):
            return converter(value.restore(), path)
        if type(value) is AttributeDict:
            return AttributeDict(converter(dict(value), path))
        if hasattr(value, "__dict__") and not isinstance(value, type | Tensor):
            vars(value).update(converter(vars(value), path))  # an allowed object may hold arrays
        return restore_mapping(value)

    converter = Converter(restore)
    restored = converter(state)
    converter.visited.clear()  # its cycle with `restore` would keep the tensors in memory
    return restored


def restore_attribute_access(state: Any) -> Any:
    """Lets the mappings that were settings when they were saved give their items as attributes."""
    if type(state) is not dict or ATTRIBUTE_DICTS not in state:
        return state
    paths = set(state.pop(ATTRIBUTE_DICTS))
    return Converter(lambda x, path: with_attribute_access(x) if path in paths else x)(state)


@contextmanager
def libraries_load_safely(*, is_strict: bool) -> Iterator[None]:
    """Makes `torch.load` in this thread use `load_safely`. Lightning, DeepSpeed and FSDP call it
    in many places, and take no other reader.

    Args:
        is_strict: False leaves a refused file to the call as it was made, for example with
            `weights_only=False`.
    """
    original = torch.load
    thread: threading.Thread | None = threading.current_thread()

    def load(f: Any, map_location: Any = None, *args: Any, **options: Any) -> Any:
        if threading.current_thread() is not thread:
            return original(f, map_location, *args, **options)
        try:
            return load_safely(f, map_location, mmap=options.get("mmap"))
        except RefusedObject:
            if not is_strict:
                with suppress(pickle.UnpicklingError):
                    return restore_attribute_access(original(f, map_location, *args, **options))
            raise

    torch.load = load
    try:
        yield
    finally:
        thread = None  # another thread's block may put this function back
        torch.load = original


def loading_safely(cls: type) -> Any:
    """The class method `load_from_checkpoint` of a class of Lightning, with this reader."""
    method = vars(cls)["load_from_checkpoint"]
    return type(method)(libraries_load_safely(is_strict=False)(method.__func__))
