"""Maps a checkpoint's large tensors from their file, and lets go of the file after the resume.

Mapped pages are shared by the ranks of a node, and the system can evict them. But a tensor that
stays mapped changes if its file is overwritten. It also keeps a deleted file's disk space in use,
and on a network file system, reading it then kills the process. So only weights and optimizer
states are mapped, since they are usually copied to a GPU. Those that are kept are copied later.
"""

import copy
import io
import os
import weakref
import zipfile
from collections.abc import Iterable
from typing import Any

import torch
from fsspec.implementations.local import LocalFileOpener
from torch import Tensor
from torch.optim import Optimizer

from rlzoo.models.serialization.nested import Converter, KeyPath
from rlzoo.models.shared_loading import is_mapped

# The checkpoint key for a reference model that has changed during the run. The keys of other frozen
# models have it as a prefix, before a slash.
MOVED_REFERENCE = "reset_reference"
# The entries of Lightning's and DeepSpeed's files that hold weights or optimizer states.
LARGE_ENTRIES = {
    *("state_dict", "optimizer_states", MOVED_REFERENCE),
    "current_model_state",  # Lightning's WeightAveraging adds this entry.
    *("module", "frozen_param_fragments", "optimizer_state_dict"),
}


def mappable_path(file: Any) -> str | None:
    """Returns the path from which `torch.load` can map a path or a stream, if there is one."""
    # Lightning opens files with fsspec. A stream of any other class may download or decompress the
    # file that it names.
    if isinstance(file, io.BufferedReader | LocalFileOpener) and file.tell() == 0:
        file = file.name
    if isinstance(file, str | os.PathLike) and zipfile.is_zipfile(file):
        return os.fspath(file)
    return None


def large_entries(state: Any) -> list[Any]:
    if not isinstance(state, dict):
        return []
    return [value for key, value in state.items() if str(key).partition("/")[0] in LARGE_ENTRIES]


def copy_small_entries[T](state: T) -> T:
    """Returns a mapped checkpoint's state, in which only weights and optimizer states are mapped.

    Callbacks and hooks can keep all other entries, or views of them.
    """
    # `deepcopy` takes the values in its memo for copies that it has already made.
    return copy.deepcopy(state, {id(entry): entry for entry in large_entries(state)})


def mapped_tensors(values: Iterable[Any]) -> list[weakref.ref[Tensor]]:
    """Returns weak references to the mapped tensors in nested containers."""
    tensors = []

    def collect(value: Any, path: KeyPath) -> Any:
        is_dense = isinstance(value, Tensor) and value.layout == torch.strided
        if is_dense and value.is_cpu and is_mapped(value):
            tensors.append(weakref.ref(value))
        return value

    Converter(collect)(list(values))
    return tensors


def unmap_tensors(references: Iterable[weakref.ref[Tensor]]) -> None:
    """Gives memory of their own to the tensors that are still in use."""
    for reference in references:
        if (tensor := reference()) is not None:
            tensor.data = tensor.detach().clone()


def unmap_optimizer_state(optimizer: Optimizer) -> None:
    """Copies the states that stay on the CPU, such as step counters and offloaded moments."""
    unmap_tensors(mapped_tensors(optimizer.state.values()))
