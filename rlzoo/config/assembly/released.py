"""Gives a resumed run the defaults that it was started with, when its checkpoint is read.

`rlzoo.compatibility.defaults` has their values.
"""

import re
from collections.abc import Mapping
from typing import Any

import yaml

from rlzoo.compatibility.defaults import (
    RELEASED_DISCOUNT,
    keep_released_defaults,
    released_arguments,
    released_gvm_settings,
    released_lr,
)
from rlzoo.config import local
from rlzoo.config.assembly.layout import recorded_parallel
from rlzoo.config.assembly.learning_rate import is_lr_unset, keys_reading_lr
from rlzoo.config.assembly.protocols import Algorithm
from rlzoo.config.assembly.run_config import FIXED_ARGUMENTS, algorithm_arguments, recorded_lr
from rlzoo.config.folder import conf_dir
from rlzoo.config.placeholders import declared_lr
from rlzoo.config.program import names_given
from rlzoo.config.records import Record
from rlzoo.config.settings import Settings, add_settings, remove_setting
from rlzoo.config.subclasses import (
    OPTIMIZATION,
    RUN_VALUES,
    class_with_defaults,
    has_constructor,
    inherited_keys,
    overridden_defaults,
)
from rlzoo.memory.forecast import TENSOR_PARALLEL, replace_auto
from rlzoo.models.defaults import defaults_of_config
from rlzoo.models.head_dtype import apply_head_dtype
from rlzoo.models.loading import load_config
from rlzoo.samplers.auto import Auto
from rlzoo.utils.introspection import RECORD, constructor_signature, defaulted_arguments
from rlzoo.utils.targets import ancestors, is_kind, target_of
from rlzoo.utils.values import value_at


def keep_released_settings(cfg: Settings, resumed: Mapping[str, Any], exact: bool) -> None:
    """Sets the keys that nobody sets and whose defaults have changed since a run was started.
    Afterwards the run is resolved and compared with its checkpoint as any other.

    Args:
        resumed: the configuration in the checkpoint.
        exact: False with `resume=weights`.
    """
    restore_optimizer(cfg, resumed["algo"])
    if exact:
        restore_omitted_settings(cfg, resumed["algo"])
    keep_released_defaults(cfg, resumed, {name.rpartition(".")[2] for name in names_given()})
    restore_sampler_settings(cfg, resumed.get("sampler") or {})
    restore_lr(cfg, resumed)


def keep_trainer_defaults(
    cfg: Settings, resumed: Mapping[str, Any], data_state: Mapping[str, Any]
) -> None:
    """`keep_released_settings` for a Trainer's checkpoint: the defaults that a Trainer keeps too.
    Its record leaves out many settings, so a missing one does not tell the version.

    Args:
        resumed: the settings in the record of the checkpoint.
        data_state: the state of its data module.
    """
    if data_state.get("has_released_sampler"):
        restore_sampler_settings(cfg, resumed.get("sampler") or {})
    restore_lr(cfg, resumed)
    restore_layout(cfg, resumed)


def restore_layout(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Gives `auto` the tensor parallelism and the gradient checkpointing of a Trainer's run."""
    size = recorded_parallel(resumed)
    replace_auto(cfg, dict.fromkeys(TENSOR_PARALLEL, 1 if cfg.trainer.devices % size else size))
    if value_at(resumed, "model.gradient_checkpointing") is True:
        replace_auto(cfg, {"model.gradient_checkpointing": True})


def keep_released_arguments(
    algo: Algorithm, saved: Record | None, config: Mapping[str, Any] | None = None
) -> None:
    """Gives the algorithm of a resumed run its `released_arguments`. It changes the object, since
    a program or a subclass may have constructed it without settings.

    Args:
        saved: the record in the checkpoint; None for a new run.
        config: the run's config.yaml, which gets the values too.
    """
    if saved is None:
        return
    values = released_arguments(algorithm_arguments(algo), saved.settings.get("algo", {}))
    vars(algo)[RECORD].update(values)
    if "tis_cap" in values:
        algo.has_auto_tis_cap = False
    if "head_dtype" in values:
        algo.head_dtype = values["head_dtype"]
        apply_head_dtype(algo)
    for key in ("algo", FIXED_ARGUMENTS):
        node = (config or {}).get(key, {})
        node.update({name: value for name, value in values.items() if name in node})


def restore_optimizer(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Gives a resumed run the optimizer and schedule of conf/ that it was started with: released
    versions passed them also to a class with its own `default_optimizer` or `default_scheduler`.

    Args:
        resumed: the node `algo` of the checkpoint.
    """
    algorithm = class_with_defaults(cfg.algo)
    if algorithm is None or not overridden_defaults(algorithm) or "optimizer" in cfg.algo:
        return
    optimizer = resumed.get("optimizer")
    if not isinstance(optimizer, Mapping) or not {"_partial_", "lr"} <= optimizer.keys():
        return  # the class or a program has built it
    if is_lr_unset(cfg):
        add_settings(cfg, {"lr": optimizer["lr"]})
    add_settings(cfg.algo, {"optimizer": {**optimizer, "lr": "${lr}"}})
    if "scheduler" not in cfg.algo:
        add_settings(cfg.algo, {"scheduler": resumed.get("scheduler")})


def restore_omitted_settings(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Gives a user's algorithm the arguments of its checkpoint. Some released versions passed it
    the defaults of its ancestor. Others did not even pass a value of a file that equals these.

    Args:
        resumed: the node `algo` of the checkpoint.
    """
    algorithm = class_with_defaults(cfg.algo)
    if algorithm is None or not has_constructor(algorithm):
        return
    parameters = constructor_signature(algorithm).parameters
    given = {name.removeprefix("algo.") for name in names_given()}
    plain = inherited_keys(cfg.algo, algorithm) - {"policy", *OPTIMIZATION, *RUN_VALUES}
    for key in plain - given:
        if key not in resumed or (key in parameters and resumed[key] == parameters[key].default):
            remove_setting(cfg.algo, key)
    for key, value in resumed.items():
        if (key, value) == ("tokens_per_microbatch", "auto"):
            continue  # the class's own default: as a setting, it would become a number
        if key in parameters and key not in cfg.algo and not isinstance(value, Mapping):
            add_settings(cfg.algo, {key: value})


def restore_sampler_settings(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Gives GVM its released defaults.

    Args:
        resumed: the node `sampler` of the checkpoint.
    """
    if not cfg.get("sampler") or "GVM" not in ancestors(cfg.sampler._target_):
        return
    add_settings(cfg.sampler, released_gvm_settings(unset_sampler_keys(cfg, "gvm"), resumed))


def restore_discount(cfg: Settings) -> None:
    """Gives `Auto` or its subclass the released discount, unless the settings have one."""
    if not cfg.get("sampler"):
        return
    path = cfg.sampler._target_
    sampler = local.object_at(path) if local.is_local(path) else target_of(cfg.sampler)
    if isinstance(sampler, Auto) and "discount" in defaulted_arguments(sampler):
        set_released_discount(sampler)
    elif is_kind(sampler, Auto):
        argument = constructor_signature(sampler).parameters.get("discount")
        default = constructor_signature(Auto).parameters["discount"].default
        is_omitted = "discount" not in cfg.sampler and argument and argument.default == default
        if is_omitted or "discount" in unset_sampler_keys(cfg, "auto"):
            add_settings(cfg.sampler, {"discount": RELEASED_DISCOUNT})


def set_released_discount(sampler: Auto) -> None:
    """Changes a sampler that has been built, and the arguments that a checkpoint records of it."""
    sampler.memory.discount = RELEASED_DISCOUNT
    vars(sampler)[RECORD]["discount"] = RELEASED_DISCOUNT


def unset_sampler_keys(cfg: Settings, preset: str) -> set[str]:
    """Returns the sampler's keys that nobody sets, and that have the values of a file in conf/."""
    defaults = yaml.safe_load((conf_dir() / "sampler" / f"{preset}.yaml").read_text("utf-8"))
    given = {re.sub(r"^sampler\.(\w+\.)?", "", name) for name in names_given()}
    return {name for name, x in defaults.items() if (name, x) in cfg.sampler.items()} - given


def restore_lr(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Gives `lr` the released default, unless the optimizer has a rate of its own."""
    has_own_rate = cfg.algo.get("optimizer") is not None and not keys_reading_lr(cfg)
    if has_own_rate or not is_lr_unset(cfg):
        return
    model = load_config(cfg.model.path, cfg.model.trust_remote_code)
    if lr := released_lr(recorded_lr(resumed), declared_lr(cfg, defaults_of_config(model))):
        add_settings(cfg, {"lr": lr})
