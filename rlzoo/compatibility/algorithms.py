"""Lets a class of algorithm keep the hooks and declarations of released versions."""

import warnings
from typing import Any

from rlzoo.compatibility.deprecation import OldNameWarning
from rlzoo.compatibility.moved_methods import Moved, MovedMethods
from rlzoo.compatibility.old_names import DECLARATIONS


def update_algorithm(algorithm: type) -> None:
    """Gives a new class of algorithm today's hooks and declarations for those of format 1."""
    members = dict(vars(algorithm))
    scores = getattr(algorithm, "scores", ())
    changes: dict[str, Any] = {}
    if "policy_scores" in members:  # for a subclass that calls it by the old name of `super()`
        changes["piece_scores"] = members["policy_scores"]
    elif "piece_scores" in members:
        changes["policy_scores"] = members["piece_scores"]
    if "units" in members:  # it alone said what trains, whatever algo.rejected was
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
    """Puts the values that a class declares by their former names into its `traits`, and warns of
    other members that nothing reads."""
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
