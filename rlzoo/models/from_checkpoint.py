"""Makes Lightning's `load_from_checkpoint` use rlzoo's safe reader, which also joins shards."""

import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from pathlib import Path
from typing import Any

import torch
from lightning import LightningDataModule, LightningModule
from lightning.fabric.utilities.cloud_io import _load

from rlzoo.models.checkpoints import is_checkpoint, read_state, saved_weights
from rlzoo.models.lora.default_layers import keeping_adapters, recorded_adapters
from rlzoo.models.serialization.loading import libraries_load_safely, torch_load
from rlzoo.models.stored_paths import RunLocation
from rlzoo.utils.paths import expand_home


def loading_safely(base: type, check: Callable[[Any, Any], None] | None = None) -> Any:
    """Returns a version of `base.load_from_checkpoint` that uses rlzoo's safe reader.

    If the reader refuses an object in a single-file checkpoint, Lightning's own `torch.load` call
    is tried, which may have `weights_only=False`.

    Lightning passes any argument that is not a path on to `torch.load`. So Lightning gets a
    placeholder instead of the path, and only the `torch.load` call with that placeholder is
    intercepted. Calls of `torch.load` in the constructor and the hooks, which Lightning runs next,
    are not affected.

    Args:
        check: called with the constructor's stored arguments and with those that the user passes.
    """
    method = vars(base)["load_from_checkpoint"]

    @wraps(method.__func__)
    def load_from_checkpoint(cls: type, checkpoint_path: Any, *args: Any, **kwargs: Any) -> Any:
        checkpoint_path = expand_home(checkpoint_path)
        placeholder = object()
        contexts = ExitStack()

        def load(original: Callable[..., Any], f: Any, *others: Any, **options: Any) -> Any:
            if f is not placeholder:
                return original(f, *others, **options)
            if is_sharded_checkpoint(checkpoint_path):
                needs_weights = issubclass(cls, LightningModule)
                state = read_sharded(Path(checkpoint_path), options["map_location"], needs_weights)
            else:
                with libraries_load_safely(checkpoint_path, is_strict=False):
                    state = _load(checkpoint_path, **options)
            if check is not None:
                check(state.get(vars(base)["CHECKPOINT_HYPER_PARAMS_KEY"], {}), kwargs)
            if isinstance(checkpoint_path, str | os.PathLike):
                relocate_arguments(Path(checkpoint_path), state)
            # Lightning builds the policy next, which needs the adapters of the checkpoint.
            contexts.enter_context(keeping_adapters(recorded_adapters(state)))
            return state

        with contexts, torch_load.replaced_by(load):
            return method.__func__(cls, placeholder, *args, **kwargs)

    return type(method)(load_from_checkpoint)


def relocate_arguments(path: Path, state: dict[str, Any]) -> None:
    """Makes the paths among a checkpoint's constructor arguments valid in this process."""
    location = RunLocation.from_checkpoint(path, state)
    for owner in (LightningModule, LightningDataModule):
        if isinstance(arguments := state.get(owner.CHECKPOINT_HYPER_PARAMS_KEY), dict):
            arguments.update(location.relocate(dict(arguments)))


def is_sharded_checkpoint(source: Any) -> bool:
    is_folder = isinstance(source, str | os.PathLike) and os.path.isdir(source)
    return is_folder and is_checkpoint(Path(source))


def read_sharded(folder: Path, map_location: Any, needs_weights: bool) -> dict[str, Any]:
    """Reads a checkpoint folder of DeepSpeed or FSDP as if it were one file.

    The weights are joined on the CPU, and stay there unless `map_location` is a device.
    """
    weights = saved_weights(folder) if needs_weights else {}
    if isinstance(map_location, str | torch.device):
        weights = {name: tensor.to(map_location) for name, tensor in weights.items()}
    return read_state(folder) | {"state_dict": weights}
