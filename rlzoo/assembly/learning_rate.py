"""Resolves `${default_lr:...}` of conf/model by the rule of `rlzoo.models.defaults.default_lr`."""

from collections.abc import Mapping
from typing import Any

from transformers import PretrainedConfig

from rlzoo.assembly.protocols import Algorithm
from rlzoo.assembly.record import recorded_lr
from rlzoo.compatibility.defaults import released_lr
from rlzoo.config.placeholders import declared_lr, placeholder_arguments, written_values
from rlzoo.config.settings import Settings, add_settings, remove_setting
from rlzoo.introspection import RECORD
from rlzoo.models.defaults import defaults_of_config
from rlzoo.values import leaves

OF_OPTIMIZER = "algo.optimizer.lr"


def resolve_lr(
    cfg: Settings,
    algo: Algorithm,
    model: PretrainedConfig,
    num_parameters: int,
    resumed: Mapping[str, Any] | None,
) -> None:
    """Gives `lr` the rate of the run, unless it is set.

    Args:
        algo: built from the settings as they are.
        resumed: the configuration in the checkpoint that the run resumes.
    """
    is_unset = "lr" not in cfg or "lr" in placeholder_arguments(cfg, "default_lr")
    readers = keys_reading_lr(cfg)
    # Other readers need a number: `critic_lr=${lr}`, or a subclass that wraps the optimizer.
    is_passed_on = algo.configured_lr is not None and vars(algo)[RECORD]["lr"] is None
    is_for_optimizer = readers == [OF_OPTIMIZER] and is_passed_on
    is_for_class = not readers and algo.has_default_lr
    if is_unset and (readers or is_for_class):
        declared = declared_lr(cfg, defaults_of_config(model))
        released = released_lr(recorded_lr(resumed), declared) if resumed else None
        if released:
            add_settings(cfg, {"lr": released})
        elif is_for_optimizer or is_for_class:
            add_settings(cfg, {"lr": algo.default_lr(num_parameters, declared)})
    elif not (readers or algo.has_default_lr or cfg.algo.get("optimizer")):
        remove_setting(cfg, "lr")  # the record gets the rate of the class
    share_lr(cfg, algo)


def keys_reading_lr(cfg: Settings) -> list[str]:
    """The settings that follow `lr`, directly or through the optimizer's rate."""
    written = {key: str(value) for key, value in leaves(written_values(cfg))}
    direct = [key for key, text in written.items() if "${lr}" in text]
    return direct + [key for key, text in written.items() if "optimizer.lr}" in text]


def share_lr(cfg: Settings, algo: Algorithm) -> None:
    """Gives the run's rate to a subclass that is built without an optimizer and without a rate."""
    if algo.has_default_lr and "lr" in cfg:
        algo.fix_default_lr(cfg.lr)
