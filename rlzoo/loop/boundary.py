"""Calls the hooks of the callbacks and of the algorithm between two rollout steps."""

from typing import Any

from lightning import Trainer

from rlzoo.errors import UserError, describe_raised
from rlzoo.loop.error_exit import PostponedErrors, ValidationStage
from rlzoo.loop.lightning import LoopCallback
from rlzoo.loop.trainer_state import get_callbacks
from rlzoo.utils.ranks import all_gather


class Boundary:
    """Runs the hooks at the end of one rollout step. All ranks must call its methods.

    Attributes:
        errors: holds back errors from hooks and validation until `close`, so that the step is still
            logged.
        has_validation: whether a validation has started at the end of this step.
    """

    def __init__(self, loop: LoopCallback[Any, Any], trainer: Trainer) -> None:
        self.loop = loop
        self.trainer = trainer
        self.errors = PostponedErrors()
        self.has_validation = False

    def start_validation(self) -> None:
        self.has_validation = True
        with self.loop.step_metrics.recording_validation():
            self._call_hooks("on_validation_start", "on_validation_epoch_start")

    def call_custom_callbacks(self) -> None:
        """Calls `on_boundary`, the hook between rollout steps, on each callback that has it.

        A callback may end the run, or add columns to the step's metrics row, `run.row`. The values
        that were logged with `self.log` during the step are added to that row too.
        """
        loop = self.loop
        callbacks = [x for x in get_callbacks(self.trainer) if hasattr(x, "on_boundary")]
        for callback in callbacks:
            with self.errors.catch():
                self._call_on_boundary(callback)
        loop.run.row |= loop.step_metrics.report(loop.algo)
        if callbacks:
            self._end_if_requested()

    def add_hook_values(self) -> None:
        """Adds the values that Lightning's hooks logged in this step to its metrics row.

        After a validation, this also calls `on_validation_epoch_end` and adds what it logs. That
        hook runs this late so that it can read all metrics of the step.
        """
        loop = self.loop
        loop.run.add_to_last_row(loop.step_metrics.hook_values.take_early())
        if not self.has_validation or self.errors.first is not None:
            return
        with self.errors.catch():
            loop.error_exit.validation_stage = ValidationStage.IN_HOOKS
            with loop.step_metrics.recording_validation():
                self._call_hooks("on_validation_epoch_end")
            loop.run.last_row |= loop.step_metrics.report(loop.algo)

    def close(self) -> None:
        """Raises the first postponed error, or calls `on_validation_end` after a validation.

        In that hook, EarlyStopping may end the run and ModelCheckpoint may save. The step's metrics
        row must be logged before this call.
        """
        self.errors.raise_first()
        if self.has_validation:
            self._call_hooks("on_validation_end")
            self._end_if_requested()

    def _end_if_requested(self) -> None:
        """Ends the run with this step if `trainer.should_stop` has been set on any rank.

        This covers requests made after the step's updates. All ranks must call it.
        """
        run = self.loop.run
        if any(all_gather(self.trainer.should_stop)) and run.ended_by is None:
            run.ended_by = "trainer.should_stop"
            run.progress = self.loop.estimate_progress()

    def _call_hooks(self, *names: str) -> None:
        """Calls Lightning's validation hooks, since rlzoo runs the validation itself."""
        algo = self.loop.algo
        for name in names:
            for callback in get_callbacks(self.trainer):
                getattr(callback, name)(self.trainer, algo)
            getattr(algo, name)()

    def _call_on_boundary(self, callback: Any) -> None:
        loop = self.loop
        try:
            with loop.step_metrics.recording():
                callback.on_boundary(loop.run, loop.algo)
        except Exception as cause:
            name = f"{type(callback).__name__}.on_boundary"
            raise UserError(f"The callback {name} raised {describe_raised(cause)}.") from cause
        # If the callback generated responses, the trainer may have been offloaded. Move it back to
        # the GPU.
        loop.run.offload.bring_back()
