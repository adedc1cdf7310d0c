"""Chooses the default learning rate, which conf/model writes as `${default_lr:...}`.

The value comes from `rlzoo.models.defaults.default_lr`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from transformers import PretrainedConfig

from rlzoo.config.placeholders import declared_lr, placeholder_arguments, written_values
from rlzoo.config.settings import Settings, add_settings, remove_setting
from rlzoo.models.defaults import defaults_of_config
from rlzoo.utils.introspection import RECORD
from rlzoo.utils.plain_values import leaves

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm

OF_OPTIMIZER = "algo.optimizer.lr"


def resolve_lr(
    cfg: Settings, algo: PolicyAlgorithm, model: PretrainedConfig, num_parameters: int
) -> None:
    """Sets `lr` to the model's default if the user has not set it, and passes it to `algo`.

    Args:
        algo: the algorithm, already constructed from the current settings.
    """
    readers = keys_reading_lr(cfg)
    # Check that `lr` reaches the optimizer unchanged and that nothing else reads it. The default
    # may be the string "auto", but other uses of `lr` need a number. Examples are `critic_lr=${lr}`
    # and a subclass that changes the optimizer.
    is_passed_on = algo.lr_choice.configured == cfg.get("lr") and vars(algo)[RECORD]["lr"] is None
    is_for_optimizer = readers == [OF_OPTIMIZER] and is_passed_on
    is_for_class = not readers and algo.lr_choice.is_default
    if is_lr_unset(cfg) and (is_for_optimizer or is_for_class):
        declared = declared_lr(cfg, defaults_of_config(model))
        add_settings(cfg, {"lr": algo.lr_choice.default(num_parameters, declared)})
        algo.lr_choice.fix(cfg.lr)
    elif algo.lr_choice.is_default and "lr" in cfg:
        algo.lr_choice.fix(cfg.lr)
    elif not (readers or cfg.algo.get("optimizer")):
        # The top-level `lr` is unused, because the algorithm class sets its own learning rate.
        # Remove the key so that the run records the class's rate.
        remove_setting(cfg, "lr")


def is_lr_unset(cfg: Settings) -> bool:
    return "lr" not in cfg or "lr" in placeholder_arguments(cfg, "default_lr")


def keys_reading_lr(cfg: Settings) -> list[str]:
    """Returns the keys whose values interpolate `${lr}` or the optimizer's learning rate."""
    written = {key: str(value) for key, value in leaves(written_values(cfg))}
    direct = [key for key, text in written.items() if "${lr}" in text]
    return direct + [key for key, text in written.items() if "optimizer.lr}" in text]
