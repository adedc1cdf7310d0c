"""Wrappers for how a Trainer writes and reads checkpoints; `trainer_patches.py` installs them."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from lightning import Trainer

from rlzoo.algos.base.protocols import TrainingLoop
from rlzoo.errors import UserError
from rlzoo.migration.checkpoints import migrate_checkpoint
from rlzoo.models.checkpoint_agreement import require_same_checkpoint
from rlzoo.models.checkpoints import WEIGHTS_ALONE, check_deepspeed_tag, check_shards
from rlzoo.models.serialization.loading import libraries_load_safely
from rlzoo.models.serialization.mapping import large_entries, mapped_tensors, unmap_tensors
from rlzoo.models.serialization.saving import CheckpointPreparer
from rlzoo.utils.paths import expand_home
from rlzoo.utils.ranks import all_gather

# While a checkpoint is restored, this attribute of the Trainer refers to its mapped tensors.
MAPPED_TENSORS = "rlzoo_mapped_tensors"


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
    run_weights_only: bool | None,
    checkpoint_path: Any = None,
    weights_only: bool | None = None,
) -> None:
    """Reads a checkpoint with rlzoo's safe loader in place of `torch.load`.

    Unless `weights_only` is True, a file that this loader refuses still goes to `torch.load`.
    The weights and optimizer states are memory-mapped until `release_checkpoint` has run.

    Lightning calls this function on all ranks, even if there is no checkpoint.

    Args:
        run_weights_only: the `weights_only` that was passed to `fit`, `validate` or `test`.
    """
    checkpoint_path = expand_home(checkpoint_path)
    if trainer.world_size > 1:
        require_same_checkpoint(lambda: checkpoint_path, all_gather)
    if weights_only is None:
        weights_only = run_weights_only
    if weights_only and checkpoint_path:
        check_shards(Path(checkpoint_path))
        check_deepspeed_tag(Path(checkpoint_path))
    with libraries_load_safely(checkpoint_path, is_strict=bool(weights_only), mmap=True):
        read(checkpoint_path, weights_only)
    checkpoint = trainer._checkpoint_connector._loaded_checkpoint
    # A user's `CheckpointIO` may have read the checkpoint without `torch.load`.
    migrate_checkpoint(checkpoint)
    # They are listed before any hook runs, since a hook may take a tensor out of the checkpoint.
    vars(trainer)[MAPPED_TENSORS] = mapped_tensors(large_entries(checkpoint))
    if trainer.state.fn == "fit" and WEIGHTS_ALONE in checkpoint:
        raise UserError(
            f"ckpt_path={checkpoint_path} contains only weights and no optimizer state, so training"
            ' can\'t resume from it. Resume with ckpt_path="last", or start a new fit from these'
            f" weights: {type(trainer.lightning_module).__name__}.load_from_checkpoint(FILE)."
        )
    loop = getattr(trainer.lightning_module, "loop", None)
    if trainer.state.fn == "fit" and checkpoint and isinstance(loop, TrainingLoop):
        loop.prepare_resume(checkpoint, checkpoint_path)


def release_checkpoint(drop: Callable[[], None], trainer: Trainer) -> None:
    """Lets Lightning drop a restored checkpoint, and copies what an optimizer or a hook has kept.

    The run then no longer depends on the checkpoint's files, which later saves delete or overwrite.
    """
    # The attribute is gone if a callback, such as Lightning's tuner, has restored another file.
    tensors = vars(trainer).pop(MAPPED_TENSORS, [])
    drop()
    unmap_tensors(tensors)
