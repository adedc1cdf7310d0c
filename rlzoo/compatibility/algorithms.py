"""Lets a class of algorithm keep the hooks and declarations of released versions."""

import warnings
from typing import Any, cast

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
    traits = getattr(algorithm, "traits", ())
    declared = {name: members[name] for name in getattr(traits, "_fields", ()) if name in members}
    if values := {name: x for name, x in declared.items() if isinstance(x, int)}:
        changes |= values | {"traits": cast(Any, traits)._replace(**values)}
        message = f"{algorithm.__name__} declares {', '.join(values)}: set them in `traits`."
        warnings.warn(message, OldNameWarning, stacklevel=3)
    for name, value in changes.items():
        setattr(algorithm, name, value)
    for old in filter(members.__contains__, DECLARATIONS):
        message = f"{algorithm.__name__}.{old} is now {DECLARATIONS[old]}."
        warnings.warn(message, OldNameWarning, stacklevel=3)
    for name in members.keys() - changes.keys():
        if isinstance(moved := vars(MovedMethods).get(name), Moved):
            message = f"rlzoo does not read {algorithm.__name__}.{name}. It is now {moved.new}."
            warnings.warn(message, OldNameWarning, stacklevel=3)
