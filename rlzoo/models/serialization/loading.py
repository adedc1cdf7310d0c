"""The safe reader of all checkpoint files.

It is torch's `weights_only` loader, extended to read OmegaConf's settings and NumPy's values.
"""

import os
import pickle
import re
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any

import torch
from lightning.fabric.utilities.data import AttributeDict
from torch import Tensor, _weights_only_unpickler, serialization

from rlzoo.errors import UnreadableCheckpoint, first_line
from rlzoo.migration.checkpoints import migrate_checkpoint
from rlzoo.models.serialization.mapping import copy_small_entries, mappable_path
from rlzoo.models.serialization.nested import (
    ATTRIBUTE_DICTS,
    Converter,
    KeyPath,
    with_attribute_access,
)
from rlzoo.models.serialization.stand_ins import (
    ConfigContainer,
    Pickled,
    allowed_globals,
    restore_mapping,
)
from rlzoo.utils.thread_override import ThreadOverride

torch_load = ThreadOverride(torch, "load")
# Lets a single thread unpickle rlzoo's harmless substitutes for OmegaConf and NumPy classes.
# torch's `add_safe_globals` is not used, because it would allow them in all threads.
user_globals = ThreadOverride(_weights_only_unpickler, "_get_user_allowed_globals")


class RefusedObject(UnreadableCheckpoint, pickle.UnpicklingError):
    """A file holds an object that cannot be read without running code."""


def load_safely(file: Any, map_location: Any = "cpu", **options: Any) -> Any:
    """Loads a path or a stream like `torch.load`, but runs no code and resolves no `${...}`.

    It also reads the classes that the program has allowed with `add_safe_globals`.

    Raises:
        RefusedObject: the file holds an object of another class.
    """
    rewind_to = file.tell() if hasattr(file, "seek") else None
    allowed = allowed_globals()
    try:
        with user_globals.replaced_by(lambda registered: registered() | allowed):
            state = serialization.load(file, map_location, weights_only=True, **options)
        return restore_attribute_access(replace_stand_ins(state))
    except pickle.UnpicklingError as error:
        if rewind_to is not None:
            file.seek(rewind_to)
        name = file if rewind_to is None else getattr(file, "name", "The checkpoint")
        raise RefusedObject(
            f"{name} cannot be read without running code from it: {refusal_reason(error)}. If you"
            " trust the file, resume with trainer.fit(..., weights_only=False), or replace the"
            " object with plain values. For your own classes, you can use"
            " torch.serialization.add_safe_globals instead."
        ) from error


def refusal_reason(error: BaseException) -> str:
    """Returns the cause of a `weights_only` error, without torch's page of advice."""
    cause = error.__context__
    message = first_line(cause if isinstance(cause, pickle.UnpicklingError) else error)
    match = re.search(r"GLOBAL (\S+)", message)
    return f"it holds a {match[1]}" if match else message


def replace_stand_ins(state: Any) -> Any:
    def restore(value: Any, path: KeyPath) -> Any:
        # Lightning also saves the class of the hyperparameters object, so `value` may be this class
        # itself instead of an instance.
        if value is ConfigContainer:
            return AttributeDict
        if isinstance(value, Pickled):
            return converter(value.restore(), path)
        if type(value) is AttributeDict:
            return AttributeDict(converter(dict(value), path))
        if isinstance(value, tuple) and hasattr(value, "_make"):
            return value._make(converter(list(value), path))
        if is_dataclass(type(value)) and not hasattr(value, "__dict__"):
            for name in (field.name for field in fields(value) if hasattr(value, field.name)):
                object.__setattr__(value, name, converter(getattr(value, name), path))
        if hasattr(value, "__dict__") and not isinstance(value, type | Tensor):
            # The object's attributes are converted too, since they may hold placeholders for NumPy
            # arrays.
            vars(value).update(converter(vars(value), path))
        return restore_mapping(value)

    converter = Converter(restore)
    restored = converter(state)
    # Releases the visited tensors. Otherwise the reference cycle between the converter and
    # `restore` would keep them in memory.
    converter.visited.clear()
    return restored


def restore_attribute_access(state: Any) -> Any:
    """Restores attribute access (`mapping.key`) to the dicts of a loaded checkpoint.

    This applies to the mappings that were OmegaConf configs or `AttributeDict`s when they were
    saved, and to all dicts nested in them.
    """
    if type(state) is not dict or ATTRIBUTE_DICTS not in state:
        return state
    paths = set(state.pop(ATTRIBUTE_DICTS))
    return Converter(lambda x, path: with_attribute_access(x) if path in paths else x)(state)


def libraries_load_safely(
    checkpoint: Any, *, is_strict: bool, mmap: bool = False
) -> AbstractContextManager[None]:
    """Makes `torch.load` in this thread use `load_safely` for the files of a checkpoint.

    Lightning, DeepSpeed and FSDP call `torch.load` in many places, and accept no other reader.
    What they read is converted to the current format before they see it.

    Args:
        checkpoint: the path of a file or a folder, a URL or a stream.
        is_strict: with False, a file that `load_safely` refuses is passed to the original call,
            which may have `weights_only=False`.
        mmap: memory-maps the weights and optimizer states of local files. The caller must copy
            those that it keeps; see `rlzoo.models.serialization.mapping`.
    """

    def read(original: Callable[..., Any], f: Any, *args: Any, **options: Any) -> Any:
        map_location = args[0] if args else options.get("map_location")
        try:
            return load_safely(f, map_location, mmap=options.get("mmap"))
        except RefusedObject:
            if not is_strict:
                with suppress(pickle.UnpicklingError):
                    return restore_attribute_access(original(f, *args, **options))
            raise

    def load(original: Callable[..., Any], f: Any, *args: Any, **options: Any) -> Any:
        if not belongs_to(f, checkpoint):
            return original(f, *args, **options)
        if mmap and (path := mappable_path(f)):
            state = copy_small_entries(read(original, path, *args, **options | {"mmap": True}))
        else:
            state = read(original, f, *args, **options)
        if isinstance(state, dict):
            migrate_checkpoint(state)
        return state

    return torch_load.replaced_by(load)


def belongs_to(file: Any, checkpoint: Any) -> bool:
    """Returns whether a path or stream passed to `torch.load` belongs to the given checkpoint."""
    if not isinstance(checkpoint, str | os.PathLike) or "://" in str(checkpoint):
        # The checkpoint is a URL or a file object, so paths cannot be compared (a download gets
        # another path). In this case Lightning reads only that one file and runs no hook meanwhile,
        # so every `torch.load` call is for the checkpoint.
        return True
    root = Path(checkpoint).expanduser().resolve()
    name = file if isinstance(file, str | os.PathLike) else getattr(file, "name", None)
    if not isinstance(name, str | os.PathLike):
        # A file object without a name counts as part of the checkpoint only if the checkpoint is
        # from FSDP. PyTorch reads such a checkpoint from in-memory copies of its shards.
        return any(root.glob("*.metadata"))
    path = Path(name).absolute()
    return any(part.resolve() == root for part in (path, *path.parents))
