"""Reads the callbacks of Lightning's Trainer, and writes metrics to it."""

from collections.abc import Collection, Mapping

import torch
from lightning import Callback, Trainer
from lightning.pytorch.callbacks import Checkpoint

from rlzoo.logs.loggers import AVG
from rlzoo.utils.ranks import all_gather


def get_callbacks(trainer: Trainer) -> list[Callback]:
    """Returns the Trainer's callbacks, an attribute that Lightning does not declare."""
    callbacks: list[Callback] = vars(trainer)["callbacks"]
    return callbacks


def move_added_callbacks(trainer: Trainer, known: Collection[Callback], loop: Callback) -> None:
    """Moves the callbacks that are not `known` before the loop, except checkpoint callbacks."""
    callbacks = get_callbacks(trainer)
    position = callbacks.index(loop)
    later = callbacks[position + 1 :]
    moved = [x for x in later if x not in known and not isinstance(x, Checkpoint)]
    staying = [x for x in later if x not in moved]
    # The list is replaced, since Lightning may be iterating over it.
    vars(trainer)["callbacks"] = [*callbacks[:position], *moved, loop, *staying]


def publish(trainer: Trainer, row: Mapping[str, float]) -> None:
    """Copies a row of metrics.csv to the Trainer's callback metrics.

    The progress bar gets the reward, the loss and avg@k. All ranks must call it, and all get the
    values.
    """
    numbers = {name: float(x) for name, x in row.items() if not isinstance(x, str | None)}
    # In RL, only rank 0 has the row, so all ranks take its values.
    numbers = all_gather(numbers)[0]
    trainer.callback_metrics.update({name: torch.tensor(x) for name, x in numbers.items()})
    shown = (name for name in numbers if name in ("reward", "loss") or name.startswith(AVG))
    trainer.progress_bar_metrics.update({name: numbers[name] for name in shown})


def wait_until_saved(trainer: Trainer) -> None:
    """Waits until a background thread has written the checkpoint. All ranks must call it.

    Launchers and SLURM kill all ranks when the first one exits, so no rank may exit earlier.
    """
    trainer.strategy.checkpoint_io.teardown()
    trainer.strategy.barrier("rlzoo.saved")
