"""Makes the checkpoints of a user's own LightningModule safe to resume from on several ranks."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from lightning import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import SingleDeviceStrategy

from rlzoo.algos.base.checkpointing import read_checkpoint, release_checkpoint
from rlzoo.algos.base.trainer_patches import Method, wrapped_method
from rlzoo.callbacks.checkpoint_files import remove
from rlzoo.migration import SCHEMA, SCHEMA_KEY
from rlzoo.models.checkpoints import is_sharded
from rlzoo.utils.ranks import all_gather, sharing_errors


@contextmanager
def safe_checkpoints(trainer: Trainer, weights_only: bool | None) -> Iterator[None]:
    """Makes the ranks agree on the checkpoint to read, and makes sharded saves survive a kill.

    Args:
        weights_only: the argument of `fit`, which Lightning ignores under DeepSpeed and FSDP.
    """
    connector = trainer._checkpoint_connector
    strategy = trainer.strategy
    with ExitStack() as stack:
        stack.enter_context(wrapped_method(connector, "dump_checkpoint", dump_with_schema))
        if not isinstance(strategy, SingleDeviceStrategy):
            stack.enter_context(
                wrapped_method(connector, "resume_start", read_checkpoint, trainer, weights_only)
            )
            stack.enter_context(
                wrapped_method(connector, "resume_end", release_checkpoint, trainer)
            )
        if is_sharded(strategy):
            stack.enter_context(wrapped_method(strategy, "save_checkpoint", save_shards, trainer))
        yield


def dump_with_schema(dump: Method, *args: Any, **kwargs: Any) -> dict[str, Any]:
    """Marks a checkpoint as current, so that rlzoo's reader doesn't convert the user's entries."""
    checkpoint: dict[str, Any] = dump(*args, **kwargs)
    return checkpoint | {SCHEMA_KEY: SCHEMA}


def save_shards(
    save: Method, trainer: Trainer, checkpoint: dict[str, Any], filepath: str | Path, **options: Any
) -> None:
    """Writes a checkpoint folder under a temporary name, and renames it once it is complete.

    Lightning overwrites `last.ckpt` in place, so a kill could leave shards of two different steps.
    """
    name = str(trainer.strategy.broadcast(filepath))
    # A URL can't be renamed, and a folder with any other name may hold the user's own files.
    if "://" in name or not name.endswith(ModelCheckpoint.FILE_EXTENSION):
        save(checkpoint, filepath, **options)
        return
    target = Path(name)
    partial = Path(f"{name}.partial")
    complete = Path(f"{name}.complete")

    def remove_leftovers() -> None:
        remove(partial)
        remove(complete)

    def publish() -> None:
        # On a shared file system, an earlier node has already renamed the folder.
        with suppress(FileNotFoundError):
            partial.rename(complete)
            # Deleting is slow, so the old checkpoint is deleted after the new one has its name.
            if os.path.lexists(target):
                target.rename(partial)
            complete.rename(target)
            remove(partial)

    on_each_node(trainer, remove_leftovers)
    save(checkpoint, str(partial), **options)
    # Wait until every rank has written its shard.
    all_gather(None)
    on_each_node(trainer, publish)


def on_each_node(trainer: Trainer, action: Callable[[], None]) -> None:
    """Runs a file operation on one node after another. All ranks must call it."""
    for node in range(trainer.num_nodes):
        with sharing_errors():
            if trainer.node_rank == node and trainer.local_rank == 0:
                action()
        all_gather(None)
