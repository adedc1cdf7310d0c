"""Lets a Trainer read what it saves, whichever callback or strategy writes the checkpoint.

Lightning has no hook after the last `on_save_checkpoint`, and none before it reads a file. So
its methods are wrapped.
"""

import inspect
import logging
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from lightning import Trainer

from rlzoo.models.checkpoint_agreement import require_same_checkpoint
from rlzoo.models.checkpoints import check_shards
from rlzoo.models.serialization.loading import libraries_load_safely
from rlzoo.models.serialization.saving import CheckpointPreparer
from rlzoo.utils.ranks import all_gather

log = logging.getLogger(__name__)


def wrap_checkpointing(trainer: Trainer, preparer: CheckpointPreparer) -> None:
    connector: Any = trainer._checkpoint_connector
    dump = partial(type(connector).dump_checkpoint, connector)
    read = partial(type(connector).resume_start, connector)
    connector.dump_checkpoint = partial(dump_checkpoint, dump, trainer, preparer)
    connector.resume_start = partial(read_checkpoint, read, trainer)


def dump_checkpoint(
    dump: Callable[..., dict[str, Any]],
    trainer: Trainer,
    preparer: CheckpointPreparer,
    weights_only: bool | None = None,
) -> dict[str, Any]:
    return preparer.prepare(dump(weights_only), warns=trainer.is_global_zero)


def read_checkpoint(
    read: Callable[..., None],
    trainer: Trainer,
    checkpoint_path: Any = None,
    weights_only: bool | None = None,
) -> None:
    """Lightning calls it on all ranks, also on those without a checkpoint."""
    if checkpoint_path is None and running_argument("Trainer.fit", "ckpt_path") == "last":
        checkpoint_path = last_checkpoint(trainer)
    if trainer.world_size > 1:
        require_same_checkpoint(lambda: checkpoint_path, all_gather)
    if weights_only is None:  # Lightning does not pass it on under DeepSpeed and FSDP
        weights_only = running_argument("Trainer._run", "weights_only")
    if weights_only and checkpoint_path:
        check_shards(Path(checkpoint_path))
    with libraries_load_safely(is_strict=bool(weights_only)):
        read(checkpoint_path, weights_only)


def last_checkpoint(trainer: Trainer) -> str | None:
    """The last checkpoint of rlzoo's callback. Lightning looks only for those of its own."""
    paths = (getattr(callback, "last_model_path", "") for callback in trainer.checkpoint_callbacks)
    path = next(filter(None, paths), None)
    if path and trainer.is_global_zero:
        log.warning(f'ckpt_path="last" resumes {path}, although Lightning has not found it.')
    return path


def running_argument(method: str, name: str) -> Any:
    """An argument of a running method of the Trainer, which does not store it; None outside."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code.co_qualname == method and name in frame.f_locals:
            return frame.f_locals[name]
    return None
