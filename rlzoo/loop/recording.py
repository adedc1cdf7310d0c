"""Gives checkpoints the record of their run, and compares a resumed run with it."""

import logging
from typing import Any, cast

from lightning import Trainer

from rlzoo.compatibility.defaults import released_lr
from rlzoo.compatibility.records import record_of_hyperparameters
from rlzoo.config.assembly.initial_weights import is_init_from_replaced
from rlzoo.config.assembly.protocols import Algorithm
from rlzoo.config.assembly.released import keep_released_arguments
from rlzoo.config.assembly.run_config import recorded_lr
from rlzoo.config.assembly.run_record import algorithm_node, check_differences, trainer_record
from rlzoo.config.comparison import compare
from rlzoo.config.descriptions import Describer
from rlzoo.config.digests import INITIAL_WEIGHTS
from rlzoo.config.effects import Caller
from rlzoo.config.records import Record
from rlzoo.models.checkpoints import run_state

log = logging.getLogger(__name__)


class Recording:
    """The record of the run in a Trainer.

    Args:
        record: the fields of a `Record`, from a launcher that has compared it with the checkpoint
            before it built anything. None describes the Trainer's objects, and compares here.

    Attributes:
        record: the fields; the same dict throughout.
    """

    def __init__(self, record: dict[str, Any] | None = None) -> None:
        self.is_given = record is not None
        self.record = dict(record or {})

    def start(self, trainer: Trainer, stage: str) -> None:
        """Describes the objects before the run can change them, or a user can edit their code."""
        if not self.is_given and (stage == "fit" or not self.record):
            self.record.update(trainer_record(trainer).to_dict())

    def complete(self, algo: Any, data: Any) -> None:
        """Adds the defaults that the model or a checkpoint has decided since the start."""
        if self.is_given:
            return
        settings = self.record["settings"]
        settings["algo"] = Describer().describe("algo", algorithm_node(algo))
        builder = getattr(data, "builder", None)  # supervised data has none
        if builder is not None and builder.released_defaults:
            settings["sampler"] |= builder.released_defaults

    def check_resume(self, trainer: Trainer, checkpoint: dict[str, Any]) -> None:
        """Warns of changes that take effect.

        Raises:
            UserError: the checkpoint would overwrite a changed setting, or contradicts it.
        """
        if self.is_given:
            return
        algo = cast(Algorithm, trainer.lightning_module)
        stored = run_state(checkpoint)["record"] or record_of_hyperparameters(checkpoint)
        before = Record.from_dict(stored)
        if "auto_lr" not in checkpoint:
            keep_released_lr(algo, before)
        keep_released_arguments(algo, before)
        self.complete(algo, vars(trainer)["datamodule"])
        if INITIAL_WEIGHTS in before.digests and is_init_from_replaced(algo, before):
            self.record["digests"][INITIAL_WEIGHTS] = before.digests[INITIAL_WEIGHTS]
        differences = compare(before, Record.from_dict(self.record))
        fix = (
            "start a new fit from the weights alone, without ckpt_path:"
            f" {type(algo).__name__}.load_from_checkpoint(FILE, lr=...)"
        )
        for message in check_differences(differences, Caller.TRAINER, str(trainer.ckpt_path), fix):
            if trainer.is_global_zero:
                log.warning(message)


def keep_released_lr(algo: Algorithm, before: Record) -> None:
    """Lets a run that was started with a released default keep it. The checkpoint's states of
    optimizer and schedule have the rate too, for strategies that have built them already."""
    recorded = recorded_lr(before.settings) or recorded_lr(before.config or {})
    if algo.lr_choice.is_default and (lr := released_lr(recorded, algo.lr_choice.declared)):
        algo.lr_choice.fix(lr)
