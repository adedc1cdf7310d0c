"""Gives a key that only one of two records has the value that its absence stands for.

Other keys stay missing: another version of rlzoo, or a Trainer, may record other settings.
"""

import inspect
from collections.abc import Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from pkgutil import resolve_name
from typing import Any

from rlzoo.compatibility import present_name
from rlzoo.config.signatures import HYDRA
from rlzoo.introspection import constructor_signature, is_own
from rlzoo.values import described

# Nodes that list only the arguments that somebody has chosen; conf/ lists all of the others.
PARTIAL_NODES = ("algo.optimizer", "algo.scheduler", "reward*")
PART_DEFAULTS = {"weight": 1.0, "by_group": False}  # of `rlzoo.rewards.calling.Part`
INSTANCE = "instance"  # key of a node: describes the object of a program that the node stands for
KERNELS = ("fused", "foreach")  # arguments of an optimizer that only choose its implementation
NEVER_FILLED = (*HYDRA, *KERNELS, INSTANCE)

Pair = tuple[dict[str, Any], dict[str, Any]]


def fill_omitted(before: Mapping[str, Any], after: Mapping[str, Any]) -> Pair:
    """Copies of two records. An omitted argument has its default, and an omitted item of a mapping
    such as `reward.parts` is None.

    Args:
        after: of this run. Only its `_target_`s are imported, never those of a checkpoint.
    """
    return fill_node("", with_environment(before), with_environment(after), is_argument=False)


def with_environment(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """The configuration of `rlzoo run` has the key `environment` only if one is chosen."""
    return {"environment": None, **record} if "run_dir" in record else record


def fill_node(
    key: str, before: Mapping[str, Any], after: Mapping[str, Any], is_argument: bool
) -> Pair:
    """`fill_omitted` for the mappings at a dotted key.

    Args:
        is_argument: whether they are within a node with a `_target_`.
    """
    old = dict(before)
    new = dict(after)
    omitted = sorted((old.keys() ^ new.keys()) - {*NEVER_FILLED}, key=str)
    has_target = "_target_" in old and "_target_" in new
    values: dict[str, Any] = {}
    if has_target and omitted and lists_chosen_arguments(key, old, new):
        values = omitted_arguments(new, omitted)
    elif is_argument and "_target_" not in old | new:
        values = dict.fromkeys(omitted)
    for name in old.keys() & new.keys() - {"lora"}:  # see `rlzoo.models.lora.check_same_lora`
        if isinstance(old[name], Mapping) and isinstance(new[name], Mapping):
            child = f"{key}.{name}" if key else name
            is_within = is_argument or has_target
            old[name], new[name] = fill_node(child, old[name], new[name], is_within)
    return values | old, values | new


def lists_chosen_arguments(key: str, before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    """Whether two nodes are `PARTIAL_NODES` of one class or function, which may have moved."""
    names = {present_name(str(node["_target_"])).rpartition(".")[2] for node in (before, after)}
    return len(names) == 1 and any(fnmatchcase(key, pattern) for pattern in PARTIAL_NODES)


def omitted_arguments(node: Mapping[str, Any], names: list[str]) -> dict[str, Any]:
    """The defaults of some arguments of a node's target; None for those that have none."""
    parameters: Mapping[str, inspect.Parameter] = {}
    is_of_rlzoo = False
    with suppress(ImportError, AttributeError, TypeError, ValueError):  # local, or written in C
        target = resolve_name(present_name(node["_target_"]))  # finds torch.optim.adamw.AdamW too
        is_of_rlzoo = is_own(target)
        parameters = read_signature(target).parameters
    defaults = {name: x.default for name, x in parameters.items() if x.default is not x.empty}
    defaults |= PART_DEFAULTS
    if is_of_rlzoo:  # only an earlier version had the others
        names = [name for name in names if name in parameters or name in defaults]
    return {name: described(defaults.get(name)) for name in names}


def read_signature(target: Any) -> inspect.Signature:
    return constructor_signature(target) if isinstance(target, type) else inspect.signature(target)
