"""Which settings of a reward may change without making a stored result stale.

The name of an argument does not tell: `max_tokens` is a spending limit of `Judge`, and may be a
length limit in another reward. So each class or function lists its own in an attribute.
"""

import inspect
import re
from collections.abc import Collection, Mapping
from typing import Any

from rlzoo.errors import UserError
from rlzoo.targets import target_of
from rlzoo.values import value_at

REWARD_KEY = re.compile(r"(.*\.)?reward(_by_source)?\..*")
PART_FIELD = re.compile(r".*\.parts\.[^.]+\.(?P<name>_target_|weight|by_group|seconds)")


def is_without_effect(key: str, settings: Mapping[str, Any]) -> bool:
    """Whether a key is a setting of a reward that studies, evaluations and resumes ignore.

    Args:
        settings: the present ones, nested. Their `_target_`s are imported, so never stored ones.
    """
    return is_listed_by_reward(key, settings, "without_effect")


def is_free_on_resume(key: str, settings: Mapping[str, Any]) -> bool:
    """Whether a key is a setting of a reward that a resumed run may change."""
    return is_without_effect(key, settings) or is_listed_by_reward(key, settings, "free_on_resume")


def is_listed_by_reward(key: str, settings: Mapping[str, Any], attribute: str) -> bool:
    """Whether a key is an argument that its reward lists in an attribute, or a part's time
    limit."""
    if not REWARD_KEY.fullmatch(key):
        return False
    if field := PART_FIELD.fullmatch(key):  # of `rlzoo.rewards.calling.Part`, not of the target
        return field["name"] == "seconds"
    parent, _, name = key.rpartition(".")
    try:
        target = target_of({"_target_": value_at(settings, f"{parent}._target_")})
    except UserError:  # an item of a mapping, or a mistake that the run reports
        return False
    if not isinstance(target, type):
        return name in listed_names(getattr(target, attribute, ()))
    for cls in target.__mro__:
        if name in listed_names(vars(cls).get(attribute, ())):
            return True
        if name in declared_arguments(cls):  # a subclass may give the name another meaning
            return False
    return False


def listed_names(value: str | Collection[str]) -> Collection[str]:
    return (value,) if isinstance(value, str) else value


def declared_arguments(cls: type) -> Collection[str]:
    """The arguments that a class itself names; of a dataclass, without the inherited fields."""
    if "__dataclass_fields__" in vars(cls):
        return inspect.get_annotations(cls).keys()
    constructor = vars(cls).get("__init__")
    return inspect.signature(constructor).parameters if inspect.isfunction(constructor) else ()
