"""Decides what a resumed run takes from its checkpoint, before its components are built.

`rlzoo run`, `rlzoo.train` and a Trainer's data module all call `keep_recorded_settings`, and pass
its result to `rlzoo.config.assembly.resolve`.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from rlzoo.algos.base.settings import recorded_lr
from rlzoo.config.assembly.learning_rate import is_lr_unset, keys_reading_lr
from rlzoo.config.import_guard import resumed_settings
from rlzoo.config.origins import Origin, is_set_by_user, origin_of
from rlzoo.config.placeholders import written_values
from rlzoo.config.settings import Settings, add_settings, set_setting
from rlzoo.migration.defaults import is_changed_default, kept_choice
from rlzoo.migration.records import restorable_settings
from rlzoo.models.checkpoints import data_state, run_state
from rlzoo.records.cross_version_prompts import began_in_other_version
from rlzoo.records.record import Record
from rlzoo.utils.plain_values import leaves, value_at

SAMPLER_CLASS = "sampler._target_"
DEFAULT_SAMPLER = "rlzoo.samplers.Uniform"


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
    if began_in_other_version(state):
        keep_changed_defaults(cfg, resumed)
    return resumed


def keep_changed_defaults(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Sets the sampler, the keys of `CHANGED_DEFAULTS` and a default `lr` to the recorded ones."""
    if has_changed_default_sampler(cfg, resumed):
        add_settings(cfg.sampler, resumed["sampler"])
    for key in changed_defaults(cfg, resumed):
        set_setting(cfg, key, value_at(resumed, key))
    has_default_lr = "algo" in cfg and is_lr_unset(cfg) and keys_reading_lr(cfg)
    if has_default_lr and isinstance(lr := recorded_lr(resumed), float):
        add_settings(cfg, {"lr": lr})


def changed_defaults(cfg: Settings, resumed: Mapping[str, Any]) -> Iterator[str]:
    """Yields the keys of `CHANGED_DEFAULTS` that the run has recorded and the user does not set."""
    for key, value in leaves(written_values(cfg)):
        is_default = is_changed_default(key) and not is_set_by_user(cfg, key)
        if is_default and value_at(resumed, key, value) != value:
            yield key


def has_changed_default_sampler(cfg: Settings, resumed: Mapping[str, Any]) -> bool:
    """Returns whether the run began with another default sampler, and `cfg` chooses none.

    A Trainer's data module, whose settings have no `algo`, has always had the same default.
    """
    if "algo" not in cfg or not kept_choice(value_at(resumed, SAMPLER_CLASS)):
        return False
    # A branch with `resume=weights` may follow another recipe, which then chooses the sampler.
    if cfg.resume != "exact" and is_set_by_user(cfg, "experiment"):
        return False
    is_uniform = value_at(written_values(cfg), SAMPLER_CLASS) == DEFAULT_SAMPLER
    return is_uniform and origin_of(cfg, "sampler") is Origin.FILE


def recorded_settings(
    checkpoint: Path, state: dict[str, Any], saved: Record, exact: bool = True
) -> dict[str, Any]:
    """Returns a checkpoint's settings, with its `MemoryChoice` under the key "memory"."""
    stored = saved.config or restorable_settings(saved.settings, saved.version)
    settings = resumed_settings(stored, checkpoint)
    if not saved.config and not has_data_settings(settings, data_state(state)):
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
