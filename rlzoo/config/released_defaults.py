"""Lets a run that was started with a released default keep it when it is resumed."""

from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.subclasses import restore_omitted_settings

CHANGED_SIZES = {  # defaults in `sizes`: the released value, and today's
    "max_responses": (9216, 10752),
    "val_every": (8, "auto"),
}


def keep_released_defaults(cfg: DictConfig, resumed: Mapping[str, Any]) -> None:
    """Gives a resumed run the values of the settings whose defaults have changed since its start.

    Args:
        resumed: the configuration in the checkpoint.
    """
    keep_released_sizes(cfg, resumed)
    if "min_val_prompts" in cfg.data and "min_val_prompts" not in (resumed.get("data") or {}):
        cfg.data.min_val_prompts = 0  # of a version without this setting
    if cfg.resume == "exact":
        restore_omitted_settings(cfg, resumed["algo"])
    if cfg.algo.get("old_logprobs") == "auto":
        cfg.algo.old_logprobs = resumed["algo"].get("old_logprobs", "auto")


def keep_released_sizes(cfg: DictConfig, resumed: Mapping[str, Any]) -> None:
    """Restores the defaults of a released run. A resume may change these settings, so it would
    otherwise take today's defaults without a word.

    Args:
        resumed: the configuration in the checkpoint.
    """
    before = resumed.get("sizes") or {**resumed, **resumed.get("limits", {})}  # none in format 1
    for name, (released, today) in CHANGED_SIZES.items():
        if before.get(name) == released and OmegaConf.select(cfg, f"sizes.{name}") == today:
            cfg.sizes[name] = released
