"""Lets a run that was started with a released default keep it when it is resumed."""

from collections.abc import Mapping
from typing import Any

CHANGED_SIZES = {  # defaults in `sizes`: the released value, and today's
    "max_responses": (9216, 10752),
    "val_every": (8, "auto"),
}
ADDED_SETTINGS = {  # the value with which they act as before they existed, and today's default
    "min_val_prompts": (0, 8),
    "tools_column": (None, "auto"),
    "template_arguments_column": (None, "auto"),
    "end_of_turn": ("eos_token", "template"),
}


def keep_released_defaults(cfg: Mapping[Any, Any], resumed: Mapping[str, Any]) -> None:
    """Gives a resumed run the values of the settings whose defaults have changed since its start.

    Args:
        resumed: the configuration in the checkpoint.
    """
    keep_released_sizes(cfg, resumed)
    keep_released_behavior(cfg, resumed)
    for name in ("old_logprobs", "max_logprob_gap"):
        if cfg["algo"].get(name) == "auto":
            cfg["algo"][name] = resumed["algo"].get(name, "auto")


def keep_released_behavior(node: Any, resumed: Mapping[str, Any]) -> None:
    """Sets the keys of `ADDED_SETTINGS` that a run's version lacked, in all nodes, such as the
    sources of a mixture. A value that the user has changed stays."""
    for name, (released, today) in ADDED_SETTINGS.items():
        if name not in resumed and node.get(name) == today:
            node[name] = released
    for name, before in resumed.items():
        if isinstance(before, Mapping) and isinstance(node.get(name), Mapping):
            keep_released_behavior(node[name], before)


def keep_released_sizes(cfg: Mapping[Any, Any], resumed: Mapping[str, Any]) -> None:
    """Restores the defaults of a released run. A resume may change these settings, so it would
    otherwise take today's defaults without a word.

    Args:
        resumed: the configuration in the checkpoint.
    """
    before = resumed.get("sizes") or {**resumed, **resumed.get("limits", {})}  # none in format 1
    for name, (released, today) in CHANGED_SIZES.items():
        if before.get(name) == released and cfg.get("sizes", {}).get(name) == today:
            cfg["sizes"][name] = released


def trained_on_bare_questions(template: Mapping[str, Any] | None) -> bool:
    """Whether the supervised run that has recorded a template added none of its texts to the
    prompts. Only released versions record `only_with_answer` for such a run."""
    return bool(template and template["only_with_answer"])
