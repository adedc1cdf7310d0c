"""The callback for `resume=weights`, which resumes a run without its optimizer state."""

from typing import Any

from lightning import Callback, LightningModule, Trainer

from rlzoo.algos.base.module import PolicyModule
from rlzoo.learning.group_schedules import FROZEN_UPDATES, GroupSchedules
from rlzoo.learning.optimization import advance_schedule
from rlzoo.models.serialization.mapping import (
    copy_small_entries,
    large_entries,
    mapped_tensors,
    unmap_tensors,
)


class Restore(Callback):
    """Restores a run from a checkpoint without its optimizer state, for `resume=weights`.

    It restores the position in the data, the counters, the logs, and those frozen models that
    changed during training, such as a moving reference model.

    The strategy and the number of ranks may differ from those of the checkpoint. The trained
    weights are loaded when the models are built. The optimizer starts anew, but its schedule
    continues, unless it follows a metric.

    Args:
        state: the content of the checkpoint; see `rlzoo.models.checkpoints.read_state`.
    """

    needs_algorithm = True

    def __init__(self, state: dict[str, Any]) -> None:
        self.state = copy_small_entries(state)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # They are listed first, since a hook may take a tensor out of the checkpoint.
        tensors = mapped_tensors(large_entries(self.state))
        data: Any = vars(trainer)["datamodule"]
        data.load_state_dict(self.state[type(data).__qualname__], exact=False)
        for callback in vars(trainer)["callbacks"]:
            callback.on_load_checkpoint(trainer, pl_module, self.state)
        # As in Lightning, all callbacks see the checkpoint before any of them truncates a file.
        for callback in vars(trainer)["callbacks"]:
            if callback.state_key in self.state["callbacks"]:
                callback.load_state_dict(self.state["callbacks"][callback.state_key])
        assert isinstance(pl_module, PolicyModule)
        pl_module.frozen.load_moved_models(self.state)
        loop: Any = pl_module.loop
        epochs = data.rollout_step * loop.updates_per_step // loop.updates_per_epoch
        for config in trainer.lr_scheduler_configs:
            if isinstance(config.scheduler, GroupSchedules):
                config.scheduler.advance(pl_module.ledger.updates, self.state[FROZEN_UPDATES])
            elif not config.reduce_on_plateau:
                count = epochs if config.interval == "epoch" else pl_module.ledger.updates
                advance_schedule(config.scheduler, count // config.frequency)
        # Release the state, since it is memory-mapped from a checkpoint that a later save will
        # remove.
        self.state = {}
        unmap_tensors(tensors)
