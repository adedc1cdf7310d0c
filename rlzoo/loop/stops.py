"""Stops a run between two rollout steps, when a callback or a signal asks for it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from lightning import Trainer
from lightning.pytorch.utilities import rank_zero_info

from rlzoo.logs.ledger import Ledger
from rlzoo.utils.ranks import all_gather

if TYPE_CHECKING:
    from rlzoo.loop.lightning import LoopCallback


class Stops:
    """Delays each request to stop until weights, logs and checkpoint are consistent."""

    def __init__(self, loop: LoopCallback[Any, Any]) -> None:
        self.loop = loop

    def skip_if_ended(self, trainer: Trainer, ledger_state: dict[str, Any]) -> None:
        """Skips a fit whose run has already ended, as Lightning does for `max_steps`."""
        # The run's own ledger also counts the seconds since the start, which differ between ranks.
        ledger = Ledger()
        ledger.load_state_dict(ledger_state)
        limit = ledger.exceeded(self.loop.run.limits) or self.loop.data.exhausted()
        if trainer.state.fn == "fit" and limit:
            rank_zero_info(f"`Trainer.fit` stopped: the run has reached {limit}.")
            trainer.should_stop = True

    def postpone(self, trainer: Trainer) -> None:
        """Postpones a requested stop to the end of the rollout step."""
        if trainer.should_stop:
            trainer.should_stop = False
            self.loop.run.stop_requested = True

    def postpone_within_step(self, trainer: Trainer) -> None:
        """If the algorithm's `on_train_batch_end` requests a stop, delays it to the step's end.

        Lightning calls that hook after the loop's, so the loop's hook cannot see the request. After
        a step's last update, a loop that validates runs one more step, to end with a validation.
        Any other loop stops there on all ranks, so all ranks must call this.
        """
        loop = self.loop
        needs_validation = loop.run.ended_by is None and loop.validates(trainer)
        if loop.training_phase.is_open or needs_validation:
            self.postpone(trainer)
        else:
            trainer.should_stop = any(all_gather(trainer.should_stop))

    def end_if_requested(self, trainer: Trainer) -> None:
        """Ends the run with this step if `trainer.should_stop` has been set on any rank.

        This covers requests made after the step's updates. All ranks must call it.
        """
        run = self.loop.run
        if any(all_gather(trainer.should_stop)) and run.ended_by is None:
            run.ended_by = "trainer.should_stop"
            run.progress = self.loop.estimate_progress()

    def stop_for_signal(self, trainer: Trainer, signal: str) -> None:
        """Waits for the checkpoint, cleans up and raises Preempted. All ranks must call it."""
        if self.loop.preemption:
            wait_until_saved(trainer)
            # Clean up first, since SLURM kills a job as soon as it requeues itself.
            self.loop.clean_up()
            self.loop.preemption.stop(signal)


def wait_until_saved(trainer: Trainer) -> None:
    """Waits until a background thread has written the checkpoint. All ranks must call it.

    Launchers and SLURM kill all ranks when the first one exits, so no rank may exit earlier.
    """
    trainer.strategy.checkpoint_io.teardown()
    trainer.strategy.barrier("rlzoo.saved")
