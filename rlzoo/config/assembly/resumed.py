"""Decides what a resumed run takes from its checkpoint, before its components are built.

`rlzoo run`, `rlzoo.train` and a Trainer's data module all call `keep_recorded_settings`, and pass
its result to `rlzoo.config.assembly.resolve`.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rlzoo.compatibility.defaults import keep_released_defaults
from rlzoo.config.assembly.legacy_defaults import (
    restore_discount,
    restore_lr,
    restore_omitted_settings,
    restore_optimizer,
    restore_sampler_settings,
)
from rlzoo.config.import_guard import resumed_settings
from rlzoo.config.origins import user_settings
from rlzoo.config.records import Record
from rlzoo.config.reward_presets import remove_added_presets
from rlzoo.config.settings import Settings
from rlzoo.models.checkpoints import data_state, run_state
from rlzoo.utils.plain_values import value_at

# The first versions recorded only a part of a Trainer's settings. In these groups, a missing key is
# not taken for a setting that the version lacked.
GROUPS_OF_OLD_TRAINERS = ("model", "algo", "sampler", "engine", "trainer")


def keep_recorded_settings(
    cfg: Settings, checkpoint: Path, state: dict[str, Any], saved: Record
) -> dict[str, Any]:
    """Restores the defaults in `cfg` that have changed since the checkpoint's run began.

    A value that the user sets for this resume stays.

    Args:
        cfg: the settings of a command, or those of a Trainer's data module, which have no `algo`.
        state: the content of the checkpoint.
        saved: the record of settings in that checkpoint.

    Returns:
        The checkpoint's settings, from which `resolve` takes the values of automatic ones.
    """
    exact = cfg.get("resume", "exact") == "exact"
    resumed = recorded_settings(checkpoint, state, saved, exact)
    if "algo" in cfg and saved.config:
        restore_optimizer(cfg, resumed["algo"])
        if exact:
            restore_omitted_settings(cfg, resumed["algo"])
    keep_released_defaults(cfg, resumed, user_settings(cfg))
    remove_added_presets(cfg, resumed)
    if saved.config or data_state(state).get("has_released_sampler"):
        restore_sampler_settings(cfg, resumed.get("sampler") or {})
    if data_state(state).get("has_released_discount"):
        restore_discount(cfg)
    if "algo" in cfg:
        restore_lr(cfg, resumed)
    return resumed


def recorded_settings(
    checkpoint: Path, state: dict[str, Any], saved: Record, exact: bool = True
) -> dict[str, Any]:
    """Returns a checkpoint's settings, with its `MemoryChoice` under the key "memory"."""
    settings = resumed_settings(saved.config or saved.settings, checkpoint)
    if not saved.config and not saved.version:
        settings = {name: settings.get(name) or {} for name in GROUPS_OF_OLD_TRAINERS}
    elif not saved.config and not has_data_settings(settings, data_state(state)):
        settings.pop("data", None)
    memory = run_state(state)["memory"]
    if memory and not exact:
        # `resume=weights` may change the optimizer or add a model, so that the same devices no
        # longer suffice.
        memory = memory | {"conditions": None}
    return settings | {"memory": memory}


def has_data_settings(settings: Mapping[str, Any], data: Mapping[str, Any]) -> bool:
    """Returns whether a Trainer's record describes its data as resolved settings do.

    It does not for supervised data, or for a mixture that the program constructed itself.

    Args:
        data: the data module's state in the checkpoint.
    """
    sources = value_at(settings, "data.sources") or {}
    if "total_budget" not in data or not isinstance(sources, Mapping):
        return False
    return all(isinstance(value_at(source, "data"), Mapping) for source in sources.values())
