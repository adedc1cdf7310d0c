"""Lets a user's algorithm class keep using the hooks and declarations of older releases."""

import warnings
from collections import ChainMap
from itertools import takewhile
from typing import Any

from rlzoo.compatibility.deprecation import OldNameWarning
from rlzoo.compatibility.moved_methods import Moved, MovedMethods
from rlzoo.compatibility.old_names import DECLARATIONS


def update_algorithm(algorithm: type) -> None:
    """Maps the hooks and attributes of an old-style subclass to the current ones, and warns.

    The old style is that of the releases with checkpoint format 1.
    """
    # A base that is an algorithm, and so has `traits`, was updated when it was defined. A mixin was
    # not, so its members count as those of the class.
    mixins = takewhile(lambda base: not hasattr(base, "traits"), algorithm.__mro__[1:])
    members = dict(ChainMap(*(dict(vars(cls)) for cls in (algorithm, *mixins))))
    scores = getattr(algorithm, "scores", ())
    changes: dict[str, Any] = {}
    # `piece_scores` is the old name of the hook `policy_scores`. If a class overrides either name,
    # the override is installed under both. Its subclasses can then still call it as
    # `super().piece_scores`.
    if "piece_scores" in members and "policy_scores" not in vars(algorithm):
        changes["policy_scores"] = members["piece_scores"]
    elif "policy_scores" in members:
        changes["piece_scores"] = members["policy_scores"]
    # `units` is the old name of the hook `select`. In older releases, `units` alone chose the
    # responses to train on, and the setting `algo.rejected` had no effect. So `rejected` is pinned
    # to "drop" for a class that defines `units`.
    if callable(members.get("units")):
        drop = property(lambda self: "drop", lambda self, value: None)
        changes |= {"select": members["units"], "rejected": drop}
    if members.get("needs_old_logprobs") is False:
        scores = tuple(name for name in scores if name != "old_logprobs")
        changes["scores"] = scores
    if members.get("needs_reference_always"):
        changes["scores"] = (*scores, "ref_logprobs")
    if members.get("credits_tokens"):
        changes["credit_scores"] = ("old_logprobs",)
    for name, value in changes.items():
        setattr(algorithm, name, value)
    for old in filter(members.__contains__, DECLARATIONS):
        message = f"{algorithm.__name__}.{old} is now {DECLARATIONS[old]}."
        warnings.warn(message, OldNameWarning, stacklevel=3)
    update_moved_members(algorithm, members)


def update_moved_members(algorithm: Any, members: dict[str, Any]) -> None:
    """Copies an algorithm class's old-style attributes into its `traits`.

    It warns about each such member, including those that rlzoo ignores.
    """
    for name, value in members.items():
        moved = vars(MovedMethods).get(name)
        if not isinstance(moved, Moved):
            continue
        is_trait = name in algorithm.traits._fields and isinstance(value, int)
        if is_trait:
            algorithm.traits = algorithm.traits._replace(**{name: value})
        effect = "" if is_trait else " rlzoo ignores the definition in this class."
        message = f"{algorithm.__name__}.{name} is now {moved.new}.{effect}"
        warnings.warn(message, OldNameWarning, stacklevel=4)
