"""Reads checkpoints: a file, or the sharded folder of DeepSpeed or FSDP.

Reading a checkpoint runs no code from it: all of it is read with `load_safely`, or with an
unpickler that only allows the classes below.
"""

import glob
import io
import pickle
import re
import tempfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch.strategies import DeepSpeedStrategy, ModelParallelStrategy
from torch import Tensor
from torch.distributed.checkpoint.metadata import BytesStorageMetadata

from rlzoo.errors import UnreadableCheckpoint, UserError, first_line
from rlzoo.logs.run_folder import BEST, SAVED, numbered_files
from rlzoo.migration.checkpoints import find_data_state, migrate_checkpoint
from rlzoo.models.lora.adapters import PolicyWeights
from rlzoo.models.lora.frozen_weights import with_frozen_weights
from rlzoo.models.serialization.loading import RefusedObject, libraries_load_safely, load_safely
from rlzoo.models.serialization.stand_ins import PATH_MODULES, enum_member
from rlzoo.utils.optional_packages import import_optional

# The format version of a checkpoint that contains all weights.
FORMAT = 2
# The format version of a checkpoint that leaves out the frozen weights; see
# `rlzoo.models.lora.frozen_weights`.
ADAPTER_FORMAT = 3
UNFINISHED = re.compile(r"((step|weights)_\d{6,}|last|best)\.ckpt\.partial")
# This key marks a checkpoint that has no optimizer state.
WEIGHTS_ALONE = "weights_alone"
# The checkpoint key for the details of 4-bit weights. Its value has two entries: `type` is the
# quantization type, and `was_conv1d` says whether the quantized layers were `Conv1D` layers.
QUANTIZATION = "quantization"
DEEPSPEED_TAG = "checkpoint"  # Lightning's name for the folder of DeepSpeed's shards
# Lightning's name for the file with the state that FSDP does not shard.
FSDP_META = "meta.pt"
JOIN_SHARDS = (
    "If the nodes have separate disks, gather the shards before resuming: copy each node's"
    " checkpoints/ folder to all other nodes, for example with rsync -a."
)
_DCP = "torch.distributed.checkpoint"
# The classes that unpickling FSDP's `.metadata` file needs, by module. None of them runs code.
FSDP_CLASSES = {
    **dict.fromkeys(PATH_MODULES, ("PosixPath",)),
    "collections": ("OrderedDict",),
    "torch": ("Size",),
    "torch.serialization": ("_get_layout",),
    f"{_DCP}.filesystem": ("_StorageInfo", "_StoragePrefix"),
    f"{_DCP}.metadata": (
        "BytesStorageMetadata",
        "ChunkStorageMetadata",
        "Metadata",
        "MetadataIndex",
        "StorageMeta",
        "TensorProperties",
        "TensorStorageMetadata",
        "_MEM_FORMAT_ENCODING",
    ),
}


def is_sharded(strategy: object) -> bool:
    """Returns whether a Lightning strategy saves a folder with one shard for each rank."""
    return isinstance(strategy, DeepSpeedStrategy | ModelParallelStrategy)


def checkpoint_format(path: Path) -> str:
    """Returns a checkpoint's format: "file", "deepspeed" or "fsdp"; else raises ValueError."""
    if path.is_file():
        return "file"
    if (path / DEEPSPEED_TAG).is_dir():
        return "deepspeed"
    if (path / FSDP_META).is_file():
        return "fsdp"
    raise ValueError(f"{path} is neither a file nor a DeepSpeed or FSDP checkpoint folder")


def is_checkpoint(path: Path) -> bool:
    try:
        return bool(checkpoint_format(path))
    except ValueError:
        return False


def saved_checkpoints(folder: Path) -> list[Path]:
    """Returns the checkpoints step_N.ckpt in a folder, sorted by step."""
    return [path for path in numbered_files(folder, SAVED) if is_checkpoint(path)]


def last_checkpoint(folder: Path) -> Path:
    """Returns `last.ckpt`, or the latest checkpoint if a copy has lost that link.

    The result does not exist if the folder has no checkpoint.
    """
    link = folder / "last.ckpt"
    others = [] if link.exists() else saved_checkpoints(folder)
    return others[-1] if others else link


def best_weights(folder: Path) -> Path:
    """Returns `best.ckpt`, or the file that it pointed to if a copy has lost that link.

    The result does not exist if the folder lacks the best weights.
    """
    link = folder / "best.ckpt"
    files = [] if link.exists() else numbered_files(folder, BEST)
    if not files:
        return link
    # The latest file has the latest ranking.
    ranking: list[tuple[float, str]] = read_state(files[-1])["callbacks"]["Checkpoint"]["best"]
    return folder / ranking[0][1]


def read_state(path: Path) -> dict[str, Any]:
    """Reads the unsharded part of a checkpoint: the counters and the callbacks' states.

    For a single-file checkpoint, the result also contains the weights.

    The state is converted to the current format.

    Raises:
        UserError: the checkpoint cannot be read; the message gives the cause.
    """
    state = read_stored_state(path)
    migrate_checkpoint(state)
    return state


def read_stored_state(path: Path) -> dict[str, Any]:
    read = {"file": read_file, "deepspeed": read_deepspeed, "fsdp": read_fsdp}[
        checkpoint_format(path)
    ]
    try:
        return read(path)
    except UserError:
        raise
    except Exception as error:
        # torch raises many kinds of exceptions for a damaged file.
        cause = first_line(error).partition(". ")[0].rstrip(".")
        raise UnreadableCheckpoint(
            f"The checkpoint {path} cannot be read ({type(error).__name__}: {cause})."
        ) from error


def read_file(path: Path) -> dict[str, Any]:
    with path.open("rb") as stream:
        if not zipfile.is_zipfile(stream):
            raise UnreadableCheckpoint(
                f"{path} is damaged or is not a checkpoint: the file ({path.stat().st_size:,}"
                " bytes) is not a complete zip archive from torch.save."
            )
    state = load_safely(path, mmap=True)
    if not isinstance(state, dict):
        raise UnreadableCheckpoint(
            f"{path} is not a checkpoint: it contains a {type(state).__name__}."
        )
    return state


def saved_files(folder: Path, pattern: str) -> list[Path]:
    """Returns the files that match, without the `._NAME` files that macOS adds to a copy."""
    return sorted(file for file in folder.glob(pattern) if not file.name.startswith("._"))


def read_deepspeed(path: Path) -> dict[str, Any]:
    import_optional("deepspeed", "deepspeed", str(path))
    shards = saved_files(path / DEEPSPEED_TAG, "*.pt")
    states = [state for state in map(read_file, shards) if "module" in state]
    if not states:
        raise missing_shards(path, "the state of rank 0")
    num_ranks = states[0]["dp_world_size"]
    num_missing = num_ranks - sum(shard.name.endswith("optim_states.pt") for shard in shards)
    # Missing optimizer shards are an error only with ZeRO. Without ZeRO, the whole optimizer state
    # is in `states[0]`.
    if states[0]["optimizer"] is None and num_missing > 0:
        raise missing_shards(path, f"the shards of {num_missing} of its {num_ranks} ranks")
    # Rank 0's state is returned, because no other rank's state includes that of the loggers.
    return states[0]


def read_fsdp(path: Path) -> dict[str, Any]:
    check_shards(path)
    return read_file(path / FSDP_META)


def missing_shards(path: Path, missing: str) -> UserError:
    return UnreadableCheckpoint(
        f"The checkpoint {path} is incomplete: it is missing {missing}. {JOIN_SHARDS}"
    )


class MetadataUnpickler(pickle.Unpickler):
    """Unpickles FSDP's `.metadata` safely; torch reads that file without `weights_only`."""

    def find_class(self, module: str, name: str) -> Any:
        if module == "torch" and isinstance(getattr(torch, name, None), torch.dtype):
            return getattr(torch, name)
        if (module, name) == ("builtins", "getattr"):
            return enum_member
        if name in FSDP_CLASSES.get(module, ()):
            return super().find_class(module, name)
        raise RefusedObject(f"{module}.{name} is not allowed in FSDP's .metadata.")


def check_shards(path: Path) -> None:
    """Checks that an FSDP checkpoint folder is complete and safe to load.

    It safely reads all parts that torch would load without `weights_only`.

    Raises:
        UserError: the checkpoint contains code, or a shard is missing.
    """
    files = saved_files(path, "*.metadata")
    if (path / FSDP_META).is_file() and not files:
        raise missing_shards(path, "the hidden file .metadata")
    for file in files:
        with file.open("rb") as stream:
            metadata = MetadataUnpickler(stream).load()
        by_offset = sorted(metadata.storage_data.values(), key=lambda storage: storage.offset)
        sizes = {storage.relative_path: storage.offset + storage.length for storage in by_offset}
        for name, size in sorted(sizes.items()):
            if not (path / name).exists():
                raise missing_shards(path, f"the shard {name}")
            if (path / name).stat().st_size < size:
                raise missing_shards(path, f"the end of the shard {name}")
        for index, storage in metadata.storage_data.items():
            if isinstance(metadata.state_dict_metadata[index.fqn], BytesStorageMetadata):
                with (path / storage.relative_path).open("rb") as shard:
                    shard.seek(storage.offset)
                    load_safely(io.BytesIO(shard.read(storage.length)))


def check_deepspeed_tag(path: Path) -> None:
    """Raises a UserError if DeepSpeed's `latest` file names an unexpected shard folder.

    Shards outside of the checkpoint would count as the user's own files, and so would not be read
    with the safe loader.
    """
    latest = path / "latest"
    if latest.is_file() and (tag := latest.read_text().strip()) != DEEPSPEED_TAG:
        raise UnreadableCheckpoint(
            f"{latest} points to the folder {tag!r}, but rlzoo expects the checkpoint shards in"
            f" {DEEPSPEED_TAG!r}. Change the file to contain that name."
        )


@contextmanager
def without_wildcards(path: str | Path) -> Iterator[str | Path]:
    """Yields `path`, or a temporary link to it if it has characters such as `[`.

    DeepSpeed makes a checkpoint's path part of the glob pattern that finds its shards.
    """
    if glob.escape(str(path)) == str(path):
        yield path
        return
    with tempfile.TemporaryDirectory() as folder:
        link = Path(folder) / "shards"
        link.symlink_to(Path(path).absolute())
        yield link


def data_state(state: dict[str, Any]) -> dict[str, Any]:
    """Returns the DataModule state saved in a checkpoint, for any DataModule class.

    Raises:
        UserError: the checkpoint has no such state.
    """
    data = find_data_state(state)
    if data is None:
        raise UserError(
            "The checkpoint has no rollout step, so rlzoo cannot resume it. Load only its weights"
            " with init_from=CHECKPOINT."
        )
    return data


def run_state(state: dict[str, Any]) -> dict[str, Any]:
    """Returns the run's progress (`rlzoo.callbacks.state.Run`) as saved in a checkpoint.

    Raises:
        UserError: see `data_state`.
    """
    if "Loop" not in state.get("callbacks", {}):
        # Called only for its check: it raises a UserError if rlzoo did not write the checkpoint.
        data_state(state)
    run: dict[str, Any] = state["callbacks"]["Loop"]
    return run


def full_weights(path: Path, model: str | None = None) -> dict[str, Tensor]:
    """Returns all of a checkpoint's parameters by name, unsharded and on the CPU.

    Args:
        model: the model to search first for the frozen weights that the checkpoint leaves out.

    Raises:
        UserError: see `saved_weights` and `with_frozen_weights`.
    """
    return with_frozen_weights(saved_weights(path), {}, model)


def saved_weights(path: Path) -> dict[str, Tensor]:
    """Returns the state_dict in a checkpoint, with its shards joined.

    Raises:
        UserError: DeepSpeed wrote the checkpoint and is not installed.
    """
    kind = checkpoint_format(path)
    if kind == "deepspeed":
        zero = import_optional("deepspeed.utils.zero_to_fp32", "deepspeed", str(path))
        read_state(path)  # Raises if shards are missing.
        # Redirects stdout, because DeepSpeed prints its progress.
        with (
            libraries_load_safely(path, is_strict=True, mmap=True),
            redirect_stdout(io.StringIO()),
            without_wildcards(path) as folder,
        ):
            full = zero.get_fp32_state_dict_from_zero_checkpoint(str(folder), tag=DEEPSPEED_TAG)
        # Each tensor is freed once it is cloned, so that the weights are not held twice.
        return {name: full.pop(name).clone() for name in list(full)}
    state = read_state(path)
    if kind == "fsdp":
        with libraries_load_safely(path, is_strict=True):
            state = read_fsdp_weights(path) | state
    return state_dict_in(state, path)


def read_fsdp_weights(path: Path) -> dict[str, Any]:
    """Joins the shards of an FSDP checkpoint's `state_dict`, without the optimizer's states."""
    from torch.distributed.checkpoint.default_planner import _EmptyStateDictLoadPlanner
    from torch.distributed.checkpoint.filesystem import FileSystemReader
    from torch.distributed.checkpoint.state_dict_loader import _load_state_dict

    state: dict[str, Any] = {}
    planner = _EmptyStateDictLoadPlanner(keys={"state_dict"})
    _load_state_dict(state, FileSystemReader(path), planner=planner, no_dist=True)
    return state


def state_dict_in(state: dict[str, Any], path: Path) -> dict[str, Tensor]:
    if "state_dict" not in state:
        raise UnreadableCheckpoint(
            f"{path} is not a Trainer checkpoint: it has no state_dict. Pass a file from a run's"
            " checkpoints/ folder, or a model directory."
        )
    weights: dict[str, Tensor] = state["state_dict"]
    return weights


def weight_names(path: Path) -> list[str]:
    """Returns the keys of a checkpoint's state_dict without reading any tensor."""
    kind = checkpoint_format(path)
    state = read_stored_state(path)
    if kind != "fsdp":
        return list(state["module"] if kind == "deepspeed" else state_dict_in(state, path))
    with (path / ".metadata").open("rb") as stream:
        keys = MetadataUnpickler(stream).load().state_dict_metadata
    return [key.removeprefix("state_dict.") for key in keys if key.startswith("state_dict.")]


def policy_weights(path: Path, model: str | None = None, prefix: str = "policy.") -> PolicyWeights:
    """Returns the policy's weights from a checkpoint; `prefix` can select another network.

    Raises:
        UserError: see `full_weights`.
    """
    weights = full_weights(path, model)
    policy = {k.removeprefix(prefix): v for k, v in weights.items() if k.startswith(prefix)}
    state = read_state(path)
    was_conv1d = state.get(QUANTIZATION, {}).get("was_conv1d", False)
    return PolicyWeights(policy, state.get("lora"), was_conv1d)


def training_setup(state: dict[str, Any]) -> dict[str, Any]:
    """Returns the `strategy`, `ranks` and `model` of the run that wrote the checkpoint.

    Raises:
        UserError: the checkpoint has another format, or is not from rlzoo.
    """
    checkpoint = state.get("callbacks", {}).get("Checkpoint", {})
    if checkpoint.get("format") not in (FORMAT, ADAPTER_FORMAT):
        raise UserError(
            f"The checkpoint has format {checkpoint.get('format')}, but this version of rlzoo reads"
            f" formats {FORMAT} and {ADAPTER_FORMAT}. Load only its weights with"
            " init_from=CHECKPOINT."
        )
    setup: dict[str, Any] = checkpoint["saved_by"]
    return setup
