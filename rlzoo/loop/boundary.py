"""Calls the hooks of callbacks and algorithm between two steps."""

from __future__ import annotations

from typing import Any

from lightning import Trainer

from rlzoo.errors import UserError, describe_raised
from rlzoo.loop.error_exit import PostponedErrors, ValidationStage
from rlzoo.loop.lightning import LoopCallback
from rlzoo.loop.trainer_state import get_callbacks


class Boundary:
    """The end of one step. Its methods are collective.

    Attributes:
        errors: those of hooks and validation, which wait for `close`, so that the step is logged.
        has_validation: whether a validation has started.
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
        """Calls `on_boundary(run, algo)` of every callback that defines it. It may add columns to
        `run.row`, which also gets what was logged during the step, and end the run."""
        loop = self.loop
        callbacks = [x for x in get_callbacks(self.trainer) if hasattr(x, "on_boundary")]
        for callback in callbacks:
            with self.errors.catch():
                self._call_on_boundary(callback)
        loop.run.row |= loop.step_metrics.report(loop.algo)
        if callbacks:
            loop.end_if_requested(self.trainer)

    def add_hook_values(self) -> None:
        """Adds to the row what Lightning's hooks have logged in the step. After a validation, that
        includes `on_validation_epoch_end`, which may read all of the step's metrics."""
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
        """Raises the first error, or ends the validation, which lets EarlyStopping end the run and
        ModelCheckpoint save. The row must be logged by now."""
        self.errors.raise_first()
        if self.has_validation:
            self._call_hooks("on_validation_end")
            self.loop.end_if_requested(self.trainer)

    def _call_hooks(self, *names: str) -> None:
        """Calls hooks of Lightning's validation, which the loop's own stands in for."""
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
        loop.run.offload.bring_back()  # if it has generated responses
