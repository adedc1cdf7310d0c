"""Records a run's settings in its checkpoints, and compares a resumed run with them."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, cast

from lightning import Trainer

from rlzoo.algos.base.initial_weights import is_init_from_replaced
from rlzoo.algos.base.settings import recorded_lr
from rlzoo.loop.run_record import algorithm_node, check_differences, trainer_record
from rlzoo.models.checkpoints import run_state
from rlzoo.records.comparison import compare
from rlzoo.records.cross_version_prompts import began_in_other_version, describe_data_files
from rlzoo.records.descriptions import Describer
from rlzoo.records.digests import INITIAL_WEIGHTS
from rlzoo.records.effects import Caller
from rlzoo.records.record import Record
from rlzoo.utils.introspection import defaulted_arguments

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm

log = logging.getLogger(__name__)


class Recording:
    """Holds a run's settings and the hashes of its inputs, which checkpoints store.

    Args:
        record: the fields of a `Record`, if `rlzoo run` or `rlzoo.train` has made one and already
            compared it with the checkpoint. With None, the record is derived from the Trainer's
            objects, and this class compares it.

    Attributes:
        record: the fields of the `Record`. This dict is updated in place and never replaced.
        data_files: the names and sizes that the data's files had at the start.
    """

    def __init__(self, record: dict[str, Any] | None = None) -> None:
        self.is_given = record is not None
        self.record = dict(record or {})
        self.data_files: list[str] | None = None

    def start(self, trainer: Trainer, stage: str) -> None:
        """Records the settings of the Trainer's objects, before the run can change them.

        The user's code is recorded now too, since its files may be edited during the run.
        """
        if not self.is_given and (stage == "fit" or not self.record):
            self.record.update(trainer_record(trainer).to_dict())
        if stage == "fit":
            self.data_files = describe_data_files(Record.from_dict(self.record))

    def complete(self, algo: Any) -> None:
        """Updates the recorded settings with defaults taken from the model or a checkpoint.

        These are the defaults set since `start`.
        """
        if self.is_given:
            return
        settings = self.record["settings"]
        settings["algo"] = Describer().describe("algo", algorithm_node(algo))

    def check_resume(self, trainer: Trainer, checkpoint: dict[str, Any]) -> None:
        """Warns of settings that differ from the checkpoint's and will take effect.

        Raises:
            UserError: the checkpoint would overwrite a changed setting, or is incompatible with it.
        """
        if self.is_given:
            return
        algo = cast("PolicyAlgorithm", trainer.lightning_module)
        before = Record.from_dict(run_state(checkpoint)["record"] or {})
        if began_in_other_version(checkpoint) and algo.lr_choice.is_default:
            if isinstance(lr := recorded_lr(before.settings), float):
                algo.lr_choice.fix(lr)
        self.complete(algo)
        if INITIAL_WEIGHTS in before.digests and is_init_from_replaced(algo, before):
            self.record["digests"][INITIAL_WEIGHTS] = before.digests[INITIAL_WEIGHTS]
        differences = compare(before, Record.from_dict(self.record))
        sampler = getattr(vars(trainer)["datamodule"], "sampler", None)
        if sampler is not None and began_in_other_version(checkpoint):
            # The program has constructed the sampler, which therefore has today's defaults. Their
            # change gives a warning, since no setting states them.
            defaults = {f"sampler.{name}" for name in defaulted_arguments(sampler)}
            differences = [
                x._replace(num_stated=0) if x.key in defaults else x for x in differences
            ]
        fix = (
            "start a new fit from just the weights, without ckpt_path:"
            f" {type(algo).__name__}.load_from_checkpoint(FILE, lr=...)"
        )
        for message in check_differences(differences, Caller.TRAINER, str(trainer.ckpt_path), fix):
            if trainer.is_global_zero:
                log.warning(message)
