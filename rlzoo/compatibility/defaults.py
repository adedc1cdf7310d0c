"""Lets a resumed run keep the defaults of the older release that started it."""

from collections.abc import Collection, Mapping
from typing import Any, Final

from rlzoo.compatibility.old_names import RELEASED_GVM
from rlzoo.compatibility.settings import is_auto, is_gvm

# The default of `data.parser_version`. Increase it when a parser fix changes the prompts, because a
# resumed run compares its prompts with those in the checkpoint.
PARSER_VERSION: Final = 4
# The defaults that have changed in the `sizes` section of `model=tiny`. Each maps to a pair:
# (values in older releases, current value).
CHANGED_SIZES = {
    "max_responses": ((9216, 10752), 7168),
    "val_every": ((8,), "auto"),
}
# Maps each setting that older releases lacked to a pair: (value that gives the old behavior,
# current default).
ADDED_SETTINGS = {
    "min_val_prompts": (0, 8),
    "tools_column": (None, "auto"),
    "template_arguments_column": (None, "auto"),
    "image_column": (None, "auto"),
    "parser_version": (1, PARSER_VERSION),
    "skip_totals": (False, True),
    "end_of_turn": ("eos_token", "template"),
    "describe_format": (False, True),
    "loss_keys": (["weight"], ["weight", "loss", "step_loss_mask"]),
}
# These algorithm arguments default to "auto" today. The values here reproduce the behavior of older
# releases.
RELEASED_ARGUMENTS = {"tis_cap": None, "head_dtype": "model"}
# The old defaults of settings that default to "auto" today. A result saved with the old default
# stays valid, and a resumed run behaves as before.
BECAME_AUTO = {"tensor_parallel": 1, "n_max": 16}
# The default learning rate of older releases, with or without LoRA. It applied unless the model
# declared its own rate.
RELEASED_LR = 1e-6
# The `discount` of the `Auto` sampler in older releases. It was hard-coded at first, and later
# became the setting's default.
RELEASED_DISCOUNT = 0.99


def keep_released_defaults(
    cfg: Mapping[Any, Any], resumed: Mapping[str, Any], given: Collection[str] = ()
) -> None:
    """Keeps a resumed run's values for settings whose defaults have changed since it started.

    Args:
        resumed: the configuration in the checkpoint.
        given: the full key of each setting that the user sets for this resume.
    """
    keep_released_sizes(cfg, resumed, given)
    keep_released_behavior(cfg, resumed, given)
    for name in ("old_logprobs", "max_logprob_gap"):
        if cfg.get("algo", {}).get(name) == "auto" and f"algo.{name}" not in given:
            cfg["algo"][name] = resumed["algo"].get(name, "auto")


def keep_released_behavior(
    node: Any, resumed: Mapping[str, Any], given: Collection[str] = (), prefix: str = ""
) -> None:
    """Gives a resumed run its old behavior for settings that did not exist when it started.

    These settings are the keys of `ADDED_SETTINGS`.

    It does so in all nested nodes, such as the sources of a mixture. The run's first checkpoints
    lack these keys, and those written after a resume have the old values. A value that the user
    sets is kept.

    Args:
        prefix: the dotted key of `node`, with a final dot.
    """
    for name, (released, today) in ADDED_SETTINGS.items():
        before = resumed.get(name, released)
        # `parser_version` has had several defaults, so any saved value counts as an old default.
        is_released = before == released or name == "parser_version"
        if is_released and node.get(name) == today and prefix + name not in given:
            node[name] = before
    for name, before in resumed.items():
        if isinstance(before, Mapping) and isinstance(node.get(name), Mapping):
            keep_released_behavior(node[name], before, given, f"{prefix}{name}.")


def keep_released_sizes(
    cfg: Mapping[Any, Any], resumed: Mapping[str, Any], given: Collection[str] = ()
) -> None:
    """Restores the old defaults of the `sizes` config section when an older run is resumed.

    A resume may change these settings, so it would otherwise silently take the current defaults.

    Args:
        resumed: the configuration in the checkpoint.
    """
    # Checkpoints of format 1 have no `sizes` section in their config. They keep those settings at
    # the top level and under `limits`.
    before = resumed.get("sizes") or {**resumed, **resumed.get("limits", {})}
    for name, (released, today) in CHANGED_SIZES.items():
        is_default = cfg.get("sizes", {}).get(name) == today and f"sizes.{name}" not in given
        if is_default and before.get(name) in released:
            cfg["sizes"][name] = before[name]


def released_arguments(present: Mapping[str, Any], recorded: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the old defaults that replace "auto" in a resumed run's algorithm arguments.

    They are taken from `RELEASED_ARGUMENTS`.

    Args:
        present, recorded: the algorithm's current arguments, and those in the checkpoint.
    """
    return {
        name: released
        for name, released in RELEASED_ARGUMENTS.items()
        if present.get(name) == "auto" and recorded.get(name, released) == released
    }


def idle_arguments(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the old algorithm defaults that act like "auto" under a saved run's settings.

    They are taken from `RELEASED_ARGUMENTS`.

    The result has dotted keys, such as `algo.tis_cap`.

    Args:
        settings: the run's config.yaml, by dotted key.
    """
    formats = [x for key, x in settings.items() if key.endswith((".precision", ".dtype"))]
    on_cpu = settings.get("trainer.accelerator") == "cpu"
    # For the transformers engine, the run's settings determine the precision. For other engines
    # they may not: vLLM chooses half precision on a GPU, and external servers may use any
    # precision.
    uses_transformers = str(settings.get("engine._target_")).endswith("TransformersEngine")
    follows_settings = uses_transformers or settings.get("engine.dtype") == "float32"
    is_known = (on_cpu or follows_settings) and not settings.get("engine.addresses")
    is_float32 = is_known and not any("16" in str(x) for x in formats)
    is_idle = {
        "tis_cap": is_float32 and settings.get("pipeline") != "one_step",
        "head_dtype": is_float32 or on_cpu,
    }
    return {f"algo.{name}": x for name, x in RELEASED_ARGUMENTS.items() if is_idle[name]}


def released_lr(recorded: float | str | None, declared: float | str | None) -> float | None:
    """Returns the old default learning rate if a resumed run was using it, and otherwise None.

    Args:
        recorded: the rate in the checkpoint. Older releases did not record a constructor's default.
        declared: the rate that the model declares. Older releases ignored it with `model=hf`, and
            if a function built the policy.
    """
    default = declared if isinstance(declared, float) else RELEASED_LR
    if recorded in (None, default):
        return default
    return RELEASED_LR if recorded == RELEASED_LR else None


def released_gvm_settings(unset: Collection[str], recorded: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the GVM sampler's old defaults for the settings that the user did not set.

    A setting is skipped if the run saved a different value for it.
    """
    return {
        name: released
        for name, released in RELEASED_GVM.items()
        if name in unset and recorded.get(name, released) == released
    }


def complete_released_sampler(config: dict[str, Any]) -> None:
    """Fills in the sampler settings missing from an old config.yaml, to reproduce its run."""
    sampler = config.get("sampler") or {}
    is_from_preset = is_gvm(sampler) and "alpha" in sampler
    if is_from_preset and "cost" not in sampler:
        config["sampler"] = RELEASED_GVM | sampler
    if is_auto(sampler):
        sampler.setdefault("discount", RELEASED_DISCOUNT)


def restore_released_sampler(sampler: Any, unset: Collection[str]) -> dict[str, Any]:
    """Gives a sampler the defaults of older releases, and returns the values that were set.

    If the user turned on `reuse`, it becomes "first_step".

    Args:
        unset: the arguments of GVM that the user has not given.
    """
    if sampler.reuse and "reuse" not in unset:
        sampler.reuse = "first_step"
    # Treat n_max="auto" as not set by the user. This needs the flag `has_auto_n_max`, because the
    # GVM sampler has already replaced "auto" by a number.
    if getattr(sampler, "has_auto_n_max", False) and sampler.n_max == RELEASED_GVM["n_max"]:
        unset = {*unset, "n_max"}
    settings = released_gvm_settings(unset, {})
    vars(sampler).update(settings)
    return settings


def trained_on_bare_questions(template: Mapping[str, Any] | None) -> bool:
    """Returns whether an old SFT run skipped its template's system prompt, prefix and suffix.

    Only older releases did so, and only they record `only_with_answer` for a supervised run.
    """
    return bool(template and template["only_with_answer"])
