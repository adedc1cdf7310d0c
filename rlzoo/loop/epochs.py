"""Reads and restores Lightning's epoch and update counters; rlzoo keeps no epoch counter.

An epoch is one pass over the loop's data loader of updates, and Lightning decides when it ends.
"""

from typing import Any

from lightning import Trainer

from rlzoo.migration.component_states import migrate_epoch_count
from rlzoo.types import Update


def updates_done(trainer: Trainer) -> int:
    """Returns the number of updates (Lightning's batches) that have begun in this epoch."""
    return trainer.fit_loop.epoch_loop.batch_progress.current.ready


def remaining_updates(trainer: Trainer, updates: list[Update]) -> list[Update]:
    """Returns the updates of a rollout step that are still to be made.

    That is all of them, except after a resume from the middle of a step. Then the first ones are
    skipped, so that later steps end where Lightning validates and saves.
    """
    return updates[updates_done(trainer) % len(updates) :]


def is_update_applied(trainer: Trainer) -> bool:
    """Returns whether the optimizer step of the latest batch has finished."""
    progress = vars(trainer.fit_loop.epoch_loop.batch_progress.current)
    return bool(progress["processed"] == progress["ready"])


def is_last_update(trainer: Trainer) -> bool:
    """Returns whether Lightning is at the last batch of its last epoch."""
    return trainer.is_last_batch and trainer.current_epoch + 1 == trainer.max_epochs


def is_at_max_steps(trainer: Trainer) -> bool:
    return trainer.max_steps > 0 and trainer.global_step >= trainer.max_steps


def ends_with_whole_step(trainer: Trainer, updates_per_step: int) -> bool:
    """Returns whether `max_steps` has ended the run with the last update of a rollout step."""
    return is_at_max_steps(trainer) and updates_done(trainer) % updates_per_step == 0


def limited_length(trainer: Trainer, length: int) -> int:
    """Returns how many of an epoch's `length` updates `limit_train_batches` leaves."""
    limit = vars(trainer)["limit_train_batches"]
    return min(limit, length) if isinstance(limit, int) else int(limit * length)


def updates_left(trainer: Trainer) -> int | None:
    """Returns how many updates remain until `max_epochs` or `max_steps`; None without either."""
    counts = []
    if trainer.max_steps > 0:
        counts.append(trainer.max_steps - trainer.global_step)
    if trainer.max_epochs is not None and trainer.max_epochs > 0:
        length = int(trainer.num_training_batches)
        progress = trainer.fit_loop.epoch_progress.current
        is_within_epoch = progress.ready > trainer.current_epoch
        done = updates_done(trainer) if is_within_epoch else 0
        counts.append((trainer.max_epochs - trainer.current_epoch) * length - done)
    return min(counts, default=None)


def progress_after(num_updates: int, epoch_length: int) -> dict[str, Any]:
    """Returns Lightning's fit-loop counters, as a checkpoint stores them after an update.

    Args:
        num_updates: the number of updates that the run has made, at least 1.
        epoch_length: the number of updates in an epoch.
    """

    def counters(ready: int, processed: int, completed: int) -> dict[str, int]:
        return {"ready": ready, "started": ready, "processed": processed, "completed": completed}

    epoch, index = divmod(num_updates - 1, epoch_length)
    epochs = counters(epoch + 1, epoch, epoch)
    return {
        "epoch_progress": {"total": epochs, "current": epochs},
        "epoch_loop.batch_progress": {
            "total": counters(num_updates, num_updates, num_updates - 1),
            "current": counters(index + 1, index + 1, index),
            "is_last_batch": index + 1 == epoch_length,
        },
    }


def restore_epochs(
    trainer: Trainer, checkpoint: dict[str, Any], num_updates: int, epoch_length: int, exact: bool
) -> None:
    """Sets Lightning's counters so that a resumed run continues in the checkpoint's epoch.

    Args:
        num_updates: the number of updates so far, derived from the run's position in the data.
        exact: False after `resume=weights`, where Lightning does not read the checkpoint.
    """
    progress = progress_after(num_updates, epoch_length)
    if exact:
        migrate_epoch_count(checkpoint, progress)
    else:
        trainer.fit_loop.load_state_dict(progress)
        # This counter is `trainer.global_step`.
        steps = trainer.fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step
        steps.total.ready = num_updates
        steps.total.completed = num_updates


def correct_progress(trainer: Trainer) -> None:
    """Makes a resume between two epochs begin a new epoch, where Lightning would not.

    Lightning may mistake such a resume for one in the middle of an epoch. Later checkpoints would
    then have wrong progress counters, and a resume from them would accumulate the microbatches of
    two updates.

    With `max_steps`, it also keeps the batch count of the finished epoch. It would then train on
    one more batch in that epoch, unless a validation is due, and drop the rest of its rollout step.
    """
    loop = trainer.fit_loop
    # `vars` avoids a type error: Lightning's declared type for these trackers lacks `processed`.
    total, current = vars(loop.epoch_progress.total), vars(loop.epoch_progress.current)
    if loop.restarted_mid_epoch and total["processed"] == total["ready"]:
        loop.reset_restart_stage()
    if not trainer.is_last_batch or loop.epoch_loop.restarted_on_train_batch_end:
        return
    # Lightning itself finishes an epoch whose checkpoint it saved in the final validation.
    if total["processed"] < total["started"] and trainer.enable_validation:
        return
    for counters in (total, current):
        counters |= dict.fromkeys(counters, max(counters["started"], counters["processed"]))
    loop.on_iteration_done()
    loop.epoch_loop.on_iteration_done()
