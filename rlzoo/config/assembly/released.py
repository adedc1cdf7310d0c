"""Restores a resumed run's original defaults, if a newer rlzoo has changed them.

The old values are in `rlzoo.compatibility.defaults`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from rlzoo.compatibility.defaults import (
    RELEASED_DISCOUNT,
    is_given,
    keep_released_defaults,
    released_arguments,
    released_gvm_settings,
    released_lr,
)
from rlzoo.config import local
from rlzoo.config.assembly.layout import recorded_parallel
from rlzoo.config.assembly.learning_rate import is_lr_unset, keys_reading_lr
from rlzoo.config.assembly.run_config import FIXED_ARGUMENTS, algorithm_arguments, recorded_lr
from rlzoo.config.placeholders import declared_lr
from rlzoo.config.program import names_given
from rlzoo.config.records import Record
from rlzoo.config.reward_presets import remove_added_presets
from rlzoo.config.settings import Settings, add_settings, remove_setting
from rlzoo.config.subclasses import (
    OPTIMIZATION,
    RUN_VALUES,
    class_with_defaults,
    has_constructor,
    inherited_keys,
    overridden_defaults,
    unset_sampler_keys,
)
from rlzoo.memory.forecast import TENSOR_PARALLEL, replace_auto
from rlzoo.models.defaults import defaults_of_config
from rlzoo.models.head_dtype import apply_head_dtype
from rlzoo.models.loading import load_config
from rlzoo.samplers.auto import Auto
from rlzoo.utils.introspection import RECORD, constructor_signature, defaulted_arguments
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.targets import ancestors, target_of

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm


def keep_released_settings(cfg: Settings, resumed: Mapping[str, Any], exact: bool) -> None:
    """Gives a resumed run the defaults of the older rlzoo version that started it.

    This affects each key whose default has changed and that the user has not set.

    Afterwards, the run is resolved and compared with its checkpoint like any other.

    Args:
        resumed: the configuration in the checkpoint.
        exact: False if the run resumes with `resume=weights`.
    """
    restore_optimizer(cfg, resumed["algo"])
    if exact:
        restore_omitted_settings(cfg, resumed["algo"])
    keep_released_defaults(cfg, resumed, names_given())
    remove_added_presets(cfg, resumed)
    restore_sampler_settings(cfg, resumed.get("sampler") or {})
    restore_lr(cfg, resumed)


def keep_trainer_defaults(
    cfg: Settings, resumed: Mapping[str, Any], data_state: Mapping[str, Any]
) -> None:
    """Restores older defaults when `rlzoo run` resumes a run begun in a user's own Trainer.

    It is the counterpart of `keep_released_settings`.

    It restores only the defaults that a Trainer also keeps when it resumes. Such a checkpoint omits
    many settings, so a missing setting does not reveal which rlzoo version wrote it.

    Args:
        resumed: the settings recorded in the checkpoint.
        data_state: the data module's state in the checkpoint.
    """
    if data_state.get("has_released_sampler"):
        restore_sampler_settings(cfg, resumed.get("sampler") or {})
    restore_lr(cfg, resumed)
    restore_layout(cfg, resumed)


def restore_layout(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Replaces `auto` with the resumed run's tensor parallelism and gradient checkpointing."""
    size = recorded_parallel(resumed)
    replace_auto(cfg, dict.fromkeys(TENSOR_PARALLEL, 1 if cfg.trainer.devices % size else size))
    if value_at(resumed, "model.gradient_checkpointing") is True:
        replace_auto(cfg, {"model.gradient_checkpointing": True})


def keep_released_arguments(
    algo: PolicyAlgorithm, saved: Record | None, config: Mapping[str, Any] | None = None
) -> None:
    """Gives a resumed algorithm the argument defaults of the rlzoo version that started it.

    The values come from `released_arguments`.

    The algorithm object is changed directly, because a user's program or subclass may have
    constructed it without going through the settings.

    Args:
        saved: the record in the checkpoint; None for a new run.
        config: the content of the run's config.yaml, which is updated with the same values.
    """
    if saved is None:
        return
    values = released_arguments(algorithm_arguments(algo), saved.settings.get("algo", {}))
    # A run passes every argument to the constructor, so only its command tells what the user set.
    given = names_given() if config is not None else values.keys() - defaulted_arguments(algo)
    values = {name: x for name, x in values.items() if not is_given(f"algo.{name}", given)}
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
    """Restores a resumed run's original optimizer and LR schedule, if they came from conf/.

    Earlier rlzoo versions passed them even to a class that overrides `default_optimizer` or
    `default_scheduler`.

    Args:
        resumed: the `algo` node of the checkpoint's configuration.
    """
    algorithm = class_with_defaults(cfg.algo)
    if algorithm is None or not overridden_defaults(algorithm) or "optimizer" in cfg.algo:
        return
    optimizer = resumed.get("optimizer")
    if not isinstance(optimizer, Mapping) or not {"_partial_", "lr"} <= optimizer.keys():
        # The original run's optimizer came from the algorithm class or the user's program, not from
        # conf/.
        return
    if is_lr_unset(cfg):
        add_settings(cfg, {"lr": optimizer["lr"]})
    add_settings(cfg.algo, {"optimizer": {**optimizer, "lr": "${lr}"}})
    if "scheduler" not in cfg.algo:
        add_settings(cfg.algo, {"scheduler": resumed.get("scheduler")})


def restore_omitted_settings(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """On resume, gives a user's algorithm class the arguments that it had originally.

    Some earlier rlzoo versions passed such a class the defaults of its parent class. Others did not
    pass a value from a config file if it equaled the parent's default.

    Args:
        resumed: the `algo` node of the checkpoint's configuration.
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
            # Do not copy tokens_per_microbatch="auto" into the settings, where it would be resolved
            # to a number. The user's algorithm class already defaults to "auto".
            continue
        if key in parameters and key not in cfg.algo and not isinstance(value, Mapping):
            add_settings(cfg.algo, {key: value})


def restore_sampler_settings(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Restores the old defaults of the GVM sampler for the settings that the user has not set.

    Args:
        resumed: the `sampler` node of the checkpoint's configuration.
    """
    if not cfg.get("sampler") or "GVM" not in ancestors(cfg.sampler._target_):
        return
    add_settings(cfg.sampler, released_gvm_settings(unset_sampler_keys(cfg, "gvm"), resumed))


def restore_discount(cfg: Settings) -> None:
    """Restores the old default `discount` of the sampler `Auto`, unless the user set one.

    Subclasses of `Auto` are included.
    """
    if not cfg.get("sampler"):
        return
    path = cfg.sampler._target_
    sampler = local.object_at(path) if local.is_local(path) else target_of(cfg.sampler)
    if isinstance(sampler, Auto) and "discount" in defaulted_arguments(sampler):
        set_released_discount(sampler)
    elif isinstance(sampler, type) and issubclass(sampler, Auto):
        argument = constructor_signature(sampler).parameters.get("discount")
        default = constructor_signature(Auto).parameters["discount"].default
        is_omitted = "discount" not in cfg.sampler and argument and argument.default == default
        if is_omitted or "discount" in unset_sampler_keys(cfg, "auto"):
            add_settings(cfg.sampler, {"discount": RELEASED_DISCOUNT})


def set_released_discount(sampler: Auto) -> None:
    """Restores a sampler's old default `discount`, in the object and its saved arguments."""
    sampler.memory.discount = RELEASED_DISCOUNT
    vars(sampler)[RECORD]["discount"] = RELEASED_DISCOUNT


def restore_lr(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Restores the old default of `lr`, unless the optimizer has its own learning rate."""
    has_own_rate = cfg.algo.get("optimizer") is not None and not keys_reading_lr(cfg)
    if has_own_rate or not is_lr_unset(cfg):
        return
    model = load_config(cfg.model.path, cfg.model.trust_remote_code)
    if lr := released_lr(recorded_lr(resumed), declared_lr(cfg, defaults_of_config(model))):
        add_settings(cfg, {"lr": lr})
