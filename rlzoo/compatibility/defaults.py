"""Lets a run that was started with a released default keep it when it is resumed."""

from collections.abc import Collection, Mapping
from typing import Any

from rlzoo.compatibility.old_names import RELEASED_GVM
from rlzoo.compatibility.settings import is_auto, is_gvm

PARSER_VERSION = 3  # the default of data.parser_version
CHANGED_SIZES = {  # defaults in `sizes`: the released values, and today's
    "max_responses": ((9216, 10752), 7168),
    "val_every": ((8,), "auto"),
}
ADDED_SETTINGS = {  # the value with which they act as before they existed, and today's default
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
# These arguments of an algorithm have the default "auto". Released versions acted as these values.
RELEASED_ARGUMENTS = {"tis_cap": None, "head_dtype": "model"}
# These settings have the default "auto". A stored result with the released default stays valid, and
# a resumed run acts as it did.
BECAME_AUTO = {"tensor_parallel": 1, "n_max": 16}
RELEASED_LR = 1e-6  # of every model that declared none, with LoRA too
RELEASED_DISCOUNT = 0.99  # A sampler had this `discount` before it became one of its settings.


def keep_released_defaults(
    cfg: Mapping[Any, Any], resumed: Mapping[str, Any], given: Collection[str] = ()
) -> None:
    """Gives a resumed run the values of the settings whose defaults have changed since its start.

    Args:
        resumed: the configuration in the checkpoint.
        given: the last parts of the keys that the user sets for this resume.
    """
    keep_released_sizes(cfg, resumed)
    keep_released_behavior(cfg, resumed, given)
    for name in ("old_logprobs", "max_logprob_gap"):
        if cfg["algo"].get(name) == "auto":
            cfg["algo"][name] = resumed["algo"].get(name, "auto")


def keep_released_behavior(
    node: Any, resumed: Mapping[str, Any], given: Collection[str] = ()
) -> None:
    """Sets the keys of `ADDED_SETTINGS` in all nodes, such as the sources of a mixture, to the
    values with which a run began. Its first checkpoints lack these keys, and those after a resume
    have the released values. A value that the user sets stays."""
    for name, (released, today) in ADDED_SETTINGS.items():
        before = resumed.get(name, released)
        is_released = before == released or name == "parser_version"  # which has had several
        is_chosen = name in resumed and name in given
        if is_released and not is_chosen and node.get(name) == today:
            node[name] = before
    for name, before in resumed.items():
        if isinstance(before, Mapping) and isinstance(node.get(name), Mapping):
            keep_released_behavior(node[name], before, given)


def keep_released_sizes(cfg: Mapping[Any, Any], resumed: Mapping[str, Any]) -> None:
    """Restores the defaults of a released run. A resume may change these settings, so it would
    otherwise take today's defaults without a word.

    Args:
        resumed: the configuration in the checkpoint.
    """
    before = resumed.get("sizes") or {**resumed, **resumed.get("limits", {})}  # none in format 1
    for name, (released, today) in CHANGED_SIZES.items():
        if before.get(name) in released and cfg.get("sizes", {}).get(name) == today:
            cfg["sizes"][name] = before[name]


def released_arguments(present: Mapping[str, Any], recorded: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values in `RELEASED_ARGUMENTS` that a resumed run keeps in place of "auto".

    Args:
        present, recorded: the arguments of its algorithm, and those in its checkpoint.
    """
    return {
        name: released
        for name, released in RELEASED_ARGUMENTS.items()
        if present.get(name) == "auto" and recorded.get(name, released) == released
    }


def idle_arguments(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns, by dotted key, the `RELEASED_ARGUMENTS` that act as "auto" does in a stored run.

    Args:
        settings: its config.yaml, by dotted key.
    """
    formats = [x for key, x in settings.items() if key.endswith((".precision", ".dtype"))]
    on_cpu = settings.get("trainer.accelerator") == "cpu"
    # vLLM chooses half precision on a GPU, and others' servers may have any.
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
    """The rate of a resumed run that was started with a released default; None for other runs.

    Args:
        recorded: in its checkpoint. Released versions left out the default of a constructor.
        declared: by its model. `model=hf` and a function that builds the policy ignored it.
    """
    default = declared if isinstance(declared, float) else RELEASED_LR
    if recorded in (None, default):
        return default
    return RELEASED_LR if recorded == RELEASED_LR else None


def released_gvm_settings(unset: Collection[str], recorded: Mapping[str, Any]) -> dict[str, Any]:
    """The released defaults of the settings that nobody sets, unless a run has recorded others."""
    return {
        name: released
        for name, released in RELEASED_GVM.items()
        if name in unset and recorded.get(name, released) == released
    }


def complete_released_sampler(config: dict[str, Any]) -> None:
    """Adds the sampler settings that a released config.yaml lacks, to repeat its run."""
    sampler = config.get("sampler") or {}
    is_from_preset = is_gvm(sampler) and "alpha" in sampler
    if is_from_preset and "cost" not in sampler:
        config["sampler"] = RELEASED_GVM | sampler
    if is_auto(sampler):
        sampler.setdefault("discount", RELEASED_DISCOUNT)


def restore_released_sampler(sampler: Any, unset: Collection[str]) -> dict[str, Any]:
    """Makes a sampler act as in released versions, and returns the defaults that it got.

    Args:
        unset: the arguments of GVM that nobody has given.
    """
    if sampler.reuse and "reuse" not in unset:
        sampler.reuse = "first_step"
    # GVM stores n_max="auto" as a number, so its attribute does not look like its default.
    if getattr(sampler, "has_auto_n_max", False) and sampler.n_max == RELEASED_GVM["n_max"]:
        unset = {*unset, "n_max"}
    settings = released_gvm_settings(unset, {})
    vars(sampler).update(settings)
    return settings


def trained_on_bare_questions(template: Mapping[str, Any] | None) -> bool:
    """Whether the supervised run that has recorded a template added none of its texts to the
    prompts. Only released versions record `only_with_answer` for such a run."""
    return bool(template and template["only_with_answer"])
