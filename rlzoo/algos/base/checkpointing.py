"""Lets a Trainer read what it saves, whichever callback or strategy writes the checkpoint.

Lightning has no hook after the last `on_save_checkpoint`, and none before it reads a file. So
its methods are wrapped.
"""

import inspect
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from lightning import Trainer

from rlzoo.models.checkpoint_agreement import require_same_checkpoint
from rlzoo.models.checkpoints import check_shards
from rlzoo.models.serialization.loading import libraries_load_safely
from rlzoo.models.serialization.saving import SavedValues
from rlzoo.utils.ranks import all_gather


def wrap_checkpointing(trainer: Trainer, saved_values: SavedValues) -> None:
    connector: Any = trainer._checkpoint_connector
    dump = partial(type(connector).dump_checkpoint, connector)
    read = partial(type(connector).resume_start, connector)
    connector.dump_checkpoint = partial(dump_checkpoint, dump, trainer, saved_values)
    connector.resume_start = partial(read_checkpoint, read, trainer)


def dump_checkpoint(
    dump: Callable[..., dict[str, Any]],
    trainer: Trainer,
    saved_values: SavedValues,
    weights_only: bool | None = None,
) -> dict[str, Any]:
    return saved_values.prepare(dump(weights_only), warns=trainer.is_global_zero)


def read_checkpoint(
    read: Callable[..., None],
    trainer: Trainer,
    checkpoint_path: Any = None,
    weights_only: bool | None = None,
) -> None:
    """Lightning calls it on all ranks, also on those without a checkpoint."""
    if trainer.world_size > 1:
        require_same_checkpoint(lambda: checkpoint_path, all_gather)
    if weights_only is None:
        weights_only = requested_weights_only()
    if weights_only and checkpoint_path:
        check_shards(Path(checkpoint_path))
    with libraries_load_safely(is_strict=bool(weights_only)):
        read(checkpoint_path, weights_only)


def requested_weights_only() -> bool | None:
    """The argument of the running `fit` or `validate`. Lightning neither stores it, nor passes it
    on under DeepSpeed and FSDP."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code is Trainer._run.__code__:
            weights_only: bool | None = frame.f_locals["weights_only"]
            return weights_only
    return None
