"""Compares the settings of a program that resumes in a Trainer with those in its checkpoint."""

import logging
from collections.abc import Mapping
from typing import Any, cast

from lightning import Trainer

from rlzoo.assembly.protocols import Algorithm
from rlzoo.assembly.record import class_name, describe_algorithm, recorded_lr
from rlzoo.compatibility.checkpoints import settings_from_hyperparameters
from rlzoo.compatibility.defaults import released_lr
from rlzoo.config.changes import changed_settings, describe_changes
from rlzoo.errors import UserError
from rlzoo.models.checkpoints import run_state

log = logging.getLogger(__name__)

SETTINGS = "rlzoo_settings"  # key of a Trainer's checkpoint
GROUPS = ("algo", "sampler", "datamodule", "reward")  # of the record; others are compared as built


def trainer_record(trainer: Trainer) -> dict[str, Any]:
    """The settings of a Trainer's run that a resume compares."""
    data = vars(trainer)["datamodule"]
    resolved = getattr(data, "resolved", None)
    settings = {} if resolved is None else resolved.record.to_dict()
    record = {name: settings[name] for name in GROUPS if name in settings}
    if "sampler" in record:
        record["sampler"] |= getattr(data, "released_defaults", None) or {}
    record["algo"] = describe_algorithm(cast(Algorithm, trainer.lightning_module))
    record["trainer"] = {
        "precision": str(trainer.precision),
        "gradient_clip_val": trainer.gradient_clip_val,
    }
    return record


def saved_settings(checkpoint: dict[str, Any]) -> Mapping[str, Any]:
    """The record in a checkpoint of a Trainer or of `rlzoo run`."""
    if SETTINGS in checkpoint:
        return dict(checkpoint[SETTINGS])
    if record := run_state(checkpoint).get("record"):
        return dict(record["config"])
    return settings_from_hyperparameters(checkpoint)


def keep_released_lr(algo: Algorithm, checkpoint: dict[str, Any]) -> None:
    """Lets a run that was started with a released default keep it. The checkpoint's states of
    optimizer and schedule have the rate too, for strategies that have built them already."""
    if not algo.lr_choice.is_default or "auto_lr" in checkpoint:
        return
    if lr := released_lr(recorded_lr(saved_settings(checkpoint)), algo.lr_choice.declared):
        algo.lr_choice.fix(lr)


def check_trainer_resume(trainer: Trainer, checkpoint: dict[str, Any]) -> None:
    """Warns of changed settings that take effect.

    Raises:
        UserError: a changed setting would be overwritten by the checkpoint, or contradicts it.
    """
    before = by_class_names(saved_settings(checkpoint))
    changed = changed_settings(before, by_class_names(trainer_record(trainer)))
    texts = describe_changes(changed, vars(trainer)["datamodule"])
    if refused := texts["fixed"] + texts["optimizer"]:
        lines = "".join(f"\n  {text}" for text in refused)
        algorithm = type(trainer.lightning_module).__name__
        raise UserError(
            f"The run of {trainer.ckpt_path} cannot be resumed, because these settings have"
            f" changed:{lines}\nUse the values on the left, or start a new fit from the weights"
            f" alone, without ckpt_path: {algorithm}.load_from_checkpoint(FILE, lr=...)."
        )
    if texts["weights"] and trainer.is_global_zero:
        log.warning(
            f"Resumed with {', '.join(texts['weights'])}: the run differs from an uninterrupted"
            " one."
        )


def by_class_names(node: Mapping[str, Any]) -> dict[str, Any]:
    """A record that names classes without their modules, since a program may move them."""
    named = {key: by_class_names(x) if isinstance(x, Mapping) else x for key, x in node.items()}
    if "_target_" in node:
        named["_target_"] = class_name(node)
    return named
