"""Collects the training loop's part of a checkpoint, and restores it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from lightning import Trainer

from rlzoo import __version__
from rlzoo.config.cross_version_prompts import source_digest
from rlzoo.loop.checks import hook_checks
from rlzoo.loop.epochs import restore_epochs
from rlzoo.memory.resumed import memory_choice
from rlzoo.models.checkpoints import run_state
from rlzoo.utils.first_release import first_release

if TYPE_CHECKING:
    from rlzoo.loop.lightning import LoopCallback


class CheckpointState:
    """The state that checkpoints store under the key "Loop"."""

    def __init__(self, loop: LoopCallback[Any, Any]) -> None:
        self.loop = loop

    def collect(self) -> dict[str, Any]:
        loop = self.loop
        loop.recording.complete(loop.algo, loop.data)
        state = loop.run.state_dict() | {"reductions": loop.memory.state_dict()}
        forecast = getattr(loop.data, "forecast", None)
        state["memory"] = None if forecast is None else memory_choice(forecast)._asdict()
        state["source_digest"] = source_digest()
        state["data_files"] = loop.recording.data_files
        if epoch_values := loop.step_metrics.state_dict():
            state["epoch_values"] = epoch_values
        if loop.stall_guard.num_steps:
            state["stalled_steps"] = loop.stall_guard.num_steps
        if first_release() not in (None, __version__):
            state["first_release"] = first_release()
        return state

    def restore(self, trainer: Trainer, checkpoint: dict[str, Any]) -> None:
        """Checks that the run can continue from a checkpoint, and restores the loop's state."""
        loop = self.loop
        is_fitting = trainer.state.fn == "fit"
        if is_fitting:
            loop.recording.check_resume(trainer, checkpoint)
            hook_checks.check_data_is_restored(loop.data, checkpoint)
        state = run_state(checkpoint)
        if getattr(loop.data, "differs_from_checkpoint", False):
            # These counts belong to prompts that the run no longer has.
            state = state | {"prompt_counts": None}
        # A validation or test continues nothing, so it may use another engine.
        loop.run.load_state_dict(state if is_fitting else state | {"drawn_by": None})
        loop.step_metrics.load_state_dict(state.get("epoch_values", {}))
        if loop.exact:
            loop.memory.load_state_dict(state.get("reductions", {}))
            loop.stall_guard.num_steps = state.get("stalled_steps", 0)
        if is_fitting and loop.data.rollout_step > 0:
            num_updates = loop.data.rollout_step * loop.updates_per_step
            restore_epochs(trainer, checkpoint, num_updates, loop.updates_per_epoch, loop.exact)
