"""Restores a resumed run's original defaults, if a newer rlzoo has changed them.

The old values are in `rlzoo.compatibility.defaults`. Most are restored in the settings. An
algorithm or a sampler that a program has constructed exists before the checkpoint is known, so the
object is changed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

from rlzoo.compatibility.defaults import (
    RELEASED_DISCOUNT,
    released_arguments,
    released_gvm_settings,
    released_lr,
    restore_released_sampler,
)
from rlzoo.config import local
from rlzoo.config.assembly.learning_rate import is_lr_unset, keys_reading_lr
from rlzoo.config.assembly.run_config import FIXED_ARGUMENTS, algorithm_arguments, recorded_lr
from rlzoo.config.origins import is_set_by_user
from rlzoo.config.placeholders import declared_lr
from rlzoo.config.records import Record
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
from rlzoo.models.defaults import defaults_of_config
from rlzoo.models.head_dtype import apply_head_dtype
from rlzoo.models.loading import load_config
from rlzoo.samplers.auto import Auto
from rlzoo.samplers.base import Sampler
from rlzoo.samplers.gvm import GVM
from rlzoo.utils.introspection import (
    RECORD,
    constructor_signature,
    defaulted_arguments,
    unset_arguments,
)
from rlzoo.utils.targets import ancestors, target_of

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm


def keep_released_arguments(
    algo: PolicyAlgorithm,
    saved: Record | None,
    config: Mapping[str, Any] | None = None,
    given: Collection[str] = (),
) -> None:
    """Gives a resumed algorithm the argument defaults of the rlzoo version that started it.

    The values come from `released_arguments`.

    The algorithm object is changed directly, because a user's program or subclass may have
    constructed it without going through the settings.

    Args:
        saved: the record in the checkpoint; None for a new run.
        config: the content of the run's config.yaml, which is updated with the same values.
        given: the full keys that the user has set. It counts only with `config`.
    """
    if saved is None:
        return
    values = released_arguments(algorithm_arguments(algo), saved.settings.get("algo", {}))
    # A run passes every argument to the constructor, so only its command tells what the user set.
    if config is None:
        given = [f"algo.{name}" for name in values.keys() - defaulted_arguments(algo)]
    values = {name: x for name, x in values.items() if f"algo.{name}" not in given}
    vars(algo)[RECORD].update(values)
    if "tis_cap" in values:
        algo.has_auto_tis_cap = False
    if "head_dtype" in values:
        algo.head_dtype = values["head_dtype"]
        apply_head_dtype(algo)
    for key in ("algo", FIXED_ARGUMENTS):
        node = (config or {}).get(key, {})
        node.update({name: value for name, value in values.items() if name in node})


def keep_released_lr(algo: PolicyAlgorithm, before: Record) -> None:
    """Keeps the old default learning rate of an algorithm that a program has constructed.

    For strategies that have already built the optimizer and the schedule, their states in the
    checkpoint restore that rate too.
    """
    recorded = recorded_lr(before.settings) or recorded_lr(before.config or {})
    if algo.lr_choice.is_default and (lr := released_lr(recorded, algo.lr_choice.declared)):
        algo.lr_choice.fix(lr)


def keep_released_sampler(sampler: Sampler, state: Mapping[str, Any]) -> dict[str, Any]:
    """Gives a sampler the old defaults of the arguments that it was constructed without.

    Args:
        state: the data module's state in the checkpoint.

    Returns:
        The values that were set.
    """
    values: dict[str, Any] = {}
    if state["has_released_sampler"]:
        values = restore_released_sampler(sampler, unset_arguments(sampler, GVM))
    if state["has_released_discount"]:
        values |= keep_released_discount(sampler)
    return values


def keep_released_discount(sampler: object) -> dict[str, Any]:
    """Restores the old default `discount` of an `Auto`, and returns the values that were set."""
    if not isinstance(sampler, Auto) or "discount" not in defaulted_arguments(sampler):
        return {}
    sampler.memory.discount = RELEASED_DISCOUNT
    vars(sampler)[RECORD]["discount"] = RELEASED_DISCOUNT
    return {"discount": RELEASED_DISCOUNT}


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
    plain = inherited_keys(cfg.algo, algorithm) - {"policy", *OPTIMIZATION, *RUN_VALUES}
    for key in plain:
        if is_set_by_user(cfg, f"algo.{key}"):
            continue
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
    keep_released_discount(sampler)
    if isinstance(sampler, type) and issubclass(sampler, Auto):
        argument = constructor_signature(sampler).parameters.get("discount")
        default = constructor_signature(Auto).parameters["discount"].default
        is_omitted = "discount" not in cfg.sampler and argument and argument.default == default
        if is_omitted or "discount" in unset_sampler_keys(cfg, "auto"):
            add_settings(cfg.sampler, {"discount": RELEASED_DISCOUNT})


def restore_lr(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Restores the old default of `lr`, unless the optimizer has its own learning rate."""
    has_own_rate = cfg.algo.get("optimizer") is not None and not keys_reading_lr(cfg)
    if has_own_rate or not is_lr_unset(cfg):
        return
    model = load_config(cfg.model.path, cfg.model.trust_remote_code)
    if lr := released_lr(recorded_lr(resumed), declared_lr(cfg, defaults_of_config(model))):
        add_settings(cfg, {"lr": lr})
