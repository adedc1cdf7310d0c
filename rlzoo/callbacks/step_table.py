"""The terminal output of `rlzoo run`."""

from lightning import Callback, Trainer


class StepTable(Callback):
    """Makes the training loop print a line per rollout step and a progress bar per phase."""

    needs_algorithm = True

    def is_shown(self, trainer: Trainer) -> bool:
        """Returns True on rank 0, unless Lightning's progress bar is using the terminal."""
        return trainer.is_global_zero and trainer.progress_bar_callback is None
