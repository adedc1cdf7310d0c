"""Saves the last completed rollout step before an error ends a run.

The rule is the same for every error. The run saves a checkpoint if

- its weights are those at the end of a rollout step that has not been saved yet, and
- all ranks learn of the error, so that they can save together (`rlzoo.utils.ranks`).

The checkpoint is the one that the run would have saved after that step, so a resume repeats the
step that failed. KeyboardInterrupt, which a second Ctrl-C raises, ends the run at once.

A signal can itself cause an error, by also killing a service that the run uses. So after a signal,
a run that has lost no update exits as preempted and not as failed. Background generation stops
before the checkpoint is saved, and other resources are closed after it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

from lightning import Callback, Trainer
from lightning.pytorch.callbacks import WeightAveraging
from torch import nn

from rlzoo.algos.base.trainer_patches import meet_before_collectives, unwrap_fit_loop
from rlzoo.callbacks.checkpoint import Checkpoint
from rlzoo.callbacks.preemption import Preempted
from rlzoo.errors import UserError, describe_raised, one_line
from rlzoo.loop.epochs import is_update_applied
from rlzoo.loop.trainer_state import get_callbacks, wait_until_saved
from rlzoo.models.gather import not_finite
from rlzoo.utils.cleanup import warn_on_error
from rlzoo.utils.overriding import overrides
from rlzoo.utils.rank_failure_sync import attendance
from rlzoo.utils.ranks import agree_on_error, all_gather, begin_attendance, raise_errors_of_others

if TYPE_CHECKING:
    from rlzoo.loop.lightning import LoopCallback

log = logging.getLogger(__name__)

# Each pair is a start hook and its end hook. The inner pair comes first, since it must be closed
# first.
VALIDATION_HOOK_PAIRS = (
    ("on_validation_epoch_start", "on_validation_epoch_end"),
    ("on_validation_start", "on_validation_end"),
)


class ValidationStage(Enum):
    """How far a validation has got, to tell if a callback may have swapped the weights.

    Lightning's WeightAveraging is a callback that swaps them.
    """

    NONE = auto()
    # The validation's start or end hooks are running, so only some callbacks have been called.
    IN_HOOKS = auto()
    STARTED = auto()


class TrainedStep(NamedTuple):
    """The counters of rlzoo and Lightning at the end of a rollout step."""

    rollout_step: int
    epoch: int
    fit_loop: dict[str, Any]


class ErrorExit:
    """Tracks whether the run has an unsaved rollout step, and saves it after an error.

    Attributes:
        unsaved: the finished step that produced the current weights; None during updates and once
            that step is saved.
        is_saved: True if no update has begun since the last checkpoint, or since the start of the
            run.
    """

    def __init__(self, loop: LoopCallback[Any, Any]) -> None:
        self.loop = loop
        self.unsaved: TrainedStep | None = None
        self.is_saved = True
        self.validation_stage = ValidationStage.NONE
        self._saving: TrainedStep | None = None
        # Whether this step's score has already been considered for the best checkpoint.
        self._is_ranked = False

    @property
    def may_be_preempted(self) -> bool:
        """Whether a run stopped by a signal may report the status "preempted", not "failed".

        It may if all its updates are saved, or if it has no `Checkpoint` callback.
        """
        return self.is_saved or self.loop.checkpoint is None

    def mark_updating(self) -> None:
        self.unsaved = None
        self.is_saved = False

    def mark_trained(self, trainer: Trainer) -> None:
        progress = deepcopy(trainer.fit_loop.state_dict())
        self.unsaved = TrainedStep(self.loop.data.rollout_step, trainer.current_epoch, progress)
        self._is_ranked = False

    @contextmanager
    def regular_save(self, checkpoint: Checkpoint) -> Iterator[None]:
        """Wraps a regular checkpoint save, and records whether it saved the step.

        If the save fails, the error handler does not try it again.
        """
        raise_errors_of_others()
        step = self.unsaved
        saved_at = checkpoint.saved_at
        self.unsaved = None
        yield
        self._is_ranked = True
        if checkpoint.saved_at == saved_at:
            self.unsaved = step
        else:
            self.is_saved = True

    def run_fit_loop(self, run: Callable[[], None], trainer: Trainer) -> None:
        """Runs Lightning's fit loop. After an error, saves the run before any cleanup."""
        unwrap_fit_loop(trainer)
        try:
            run()
        except BaseException as error:
            try:
                self.save_after_error(trainer, error)
            finally:
                attendance.leave()
                self.loop.clean_up()
            raise

    def save_after_error(self, trainer: Trainer, error: BaseException) -> None:
        """Saves the last finished rollout step after an error, if it can be saved safely.

        The module's docstring gives the conditions.

        Raises Preempted if the run has received a signal and all ranks can exit as preempted.
        """
        with warn_on_error("Saving the run"):
            try:
                self.finish_trained_step(trainer, error)
                if signal := self.handle(error, trainer):
                    self.loop.stop_for_signal(trainer, signal)
            except Preempted as preempted:
                reason = error if isinstance(error, UserError) else describe_raised(error)
                if trainer.is_global_zero:
                    log.warning(f"The run stopped early after {preempted}: {reason}")
                raise

    def finish_trained_step(self, trainer: Trainer, error: BaseException) -> None:
        """Finishes a rollout step for saving, if an error came right after its last update.

        This is needed when another callback's `on_train_batch_end` fails before the loop's hook
        runs.
        """
        phase = self.loop.training_phase
        if not phase.is_open or self.loop.checkpoint is None or not isinstance(error, Exception):
            return
        if phase.update.last and is_update_applied(trainer) and agree_on_error(error):
            with warn_on_error("Finishing the rollout step"):
                self.loop.finish_step(trainer)

    def handle(self, error: BaseException, trainer: Trainer) -> str | None:
        """Abandons the failed step, and saves the last finished one if that is possible.

        Returns:
            The name of the signal that any rank has received, if all ranks can exit as preempted.
            Otherwise None.
        """
        run = self.loop.run
        checkpoint = self.loop.checkpoint
        step = self.unsaved if checkpoint else None
        self.unsaved = None
        self.loop.abandon_step()
        if isinstance(error, KeyboardInterrupt | Preempted):
            return None
        if step is None and not (run.received_signal and self.may_be_preempted):
            return None
        if not agree_on_error(error):
            if step is not None:
                log.warning(
                    f"Rollout step {step.rollout_step} was not saved, because not all ranks were"
                    " able to save it."
                )
            return None
        run.received_signal = run.signal_of_any_rank()
        if step is not None and checkpoint is not None:
            self._try_to_save(step, checkpoint, trainer)
        return run.received_signal if self.may_be_preempted else None

    def _try_to_save(self, step: TrainedStep, checkpoint: Checkpoint, trainer: Trainer) -> None:
        self._saving = step
        try:
            self._restore_weights(trainer)
            self._save(step, checkpoint, trainer)
        except Exception as error:
            # Only warn, so that a failed save does not hide the error that ended the run.
            log.warning(f"Rollout step {step.rollout_step} was not saved: {one_line(error)}")
        finally:
            self._saving = None

    def _restore_weights(self, trainer: Trainer) -> None:
        """Puts the trained weights back after offloading or an interrupted validation.

        Raises a UserError on all ranks if the weights may be swapped, or are not finite.
        """
        run = self.loop.run
        run.offload.bring_back()
        stages = set(all_gather(self.validation_stage))
        averages = any(isinstance(x, WeightAveraging) for x in get_callbacks(trainer))
        if stages == {ValidationStage.STARTED}:
            end_failed_validation(trainer)
        elif averages and stages != {ValidationStage.NONE}:
            raise UserError("WeightAveraging may have swapped the weights for a validation.")
        refuse_broken_update(trainer.lightning_module, run.ledger.updates)

    def _save(self, step: TrainedStep, checkpoint: Checkpoint, trainer: Trainer) -> None:
        run = self.loop.run
        data = self.loop.data
        data.rollout_step = step.rollout_step
        if self._is_ranked or run.last_row.get("rollout_step") != step.rollout_step:
            # Drop the metrics row if its score was already considered for the best checkpoint. Also
            # drop a row from another step, since it describes other weights.
            run.last_row = {}
        self.loop.drop_spoiled_rewards()
        checkpoint.save_if_due(run, data, trainer, preempted=True)
        wait_until_saved(trainer)
        self.is_saved = True
        if trainer.is_global_zero and run.received_signal is None:
            log.warning(
                "The run stopped with an error. A checkpoint was saved after rollout step"
                f" {step.rollout_step}. Fix the cause, then resume with"
                f" ckpt_path={checkpoint.folder / 'last.ckpt'}."
            )

    def rewind_progress(self, checkpoint: dict[str, Any]) -> None:
        """Sets Lightning's counters in a checkpoint back to the end of the last finished step.

        This applies only to a checkpoint that is saved after an error.

        Lightning cannot resume exactly from every later point, such as the start of an epoch.
        """
        if self._saving is not None and checkpoint.get("loops"):
            checkpoint["epoch"] = self._saving.epoch
            checkpoint["loops"]["fit_loop"] = self._saving.fit_loop


class PostponedErrors:
    """Holds back errors at the end of a step, so that its callbacks and logging still run."""

    def __init__(self) -> None:
        self.first: Exception | None = None

    @contextmanager
    def catch(self) -> Iterator[None]:
        """Catches an error that the block raises on any rank, and stores it for later.

        The error is raised at once if the ranks cannot go on together. All ranks must call it.
        """
        try:
            yield
            raise_errors_of_others()
        except Exception as error:
            if not agree_on_error(error):
                raise
            self.first = self.first or error

    def raise_first(self) -> None:
        if self.first is not None:
            raise self.first


def share_errors_between_ranks(trainer: Trainer) -> None:
    """Makes an error on one rank visible to the other ranks, so they can stop together.

    This lasts until `attendance.leave` is called. All ranks must call it.
    """
    if trainer.world_size > 1:
        begin_attendance()
        meet_before_collectives(trainer)


def end_failed_validation(trainer: Trainer) -> None:
    """Calls the end hooks after a validation has failed, to undo the effects of its start hooks."""
    algo = trainer.lightning_module
    for start, end in VALIDATION_HOOK_PAIRS:
        for owner in [*get_callbacks(trainer), algo]:
            if isinstance(owner, WeightAveraging):
                getattr(owner, end)(trainer, algo)
            elif overrides(owner, start):
                arguments = (trainer, algo) if isinstance(owner, Callback) else ()
                # The end hook may fail when it reads the validation scores, which are missing.
                with suppress(Exception):
                    getattr(owner, end)(*arguments)


def refuse_broken_update(module: nn.Module, updates: int) -> None:
    """Raises a UserError if an update made a parameter NaN or infinite, so it is not saved."""
    broken = [name for name in all_gather(not_finite(module.named_parameters())) if name]
    if broken:
        raise UserError(
            f"{broken[0]} is NaN or infinite after update {updates}. Resume from the last"
            " checkpoint with resume=weights and a lower lr. In half precision, try"
            " model.dtype=float32."
        )
