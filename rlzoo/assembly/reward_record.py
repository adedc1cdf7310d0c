"""Describes the rewards that a program has built as nodes, so that a resume can compare them."""

import inspect
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from rlzoo.assembly.record import plain_items
from rlzoo.config import local
from rlzoo.config.fingerprint import short_digest
from rlzoo.config.omitted import INSTANCE
from rlzoo.introspection import constructor_arguments, is_own
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.targets import target_of
from rlzoo.values import MAX_ITEMS


def describe_reward(reward: Any) -> dict[str, Any]:
    """The node of a `WeightedReward`, a function, a `partial` or another callable object."""
    target = definition_of(reward)
    node = {"_target_": f"{target.__module__}.{target.__name__}"}
    if isinstance(reward, WeightedReward):
        return node | describe_sum(reward)
    arguments = plain_items(arguments_of(reward))
    if not is_own(target):
        arguments = {name: numbers_or_digest(value) for name, value in arguments.items()}
    return node | arguments


def describe_sum(reward: WeightedReward) -> dict[str, Any]:
    parts = {
        name: describe_reward(part.reward) | plain_items({"weight": part.weight})
        for name, part in reward.parts.items()
    }
    settings = {
        "verdict": reward.verdict if len(reward.deciding) == 1 else reward.deciding,
        "truncated": reward.truncated,
        "correct_above": reward.correct_above,
        "whole_text": reward.whole_text,
    }
    return plain_items(settings) | {"parts": parts}


def definition_of(reward: Any) -> Any:
    """The function or class that has the code of a reward."""
    if isinstance(reward, partial):
        return definition_of(reward.func)
    return reward if inspect.isroutine(reward) or inspect.isclass(reward) else type(reward)


def arguments_of(reward: Any) -> Mapping[str, Any]:
    """The keywords of a `partial`, or the arguments of a dataclass or of a class of rlzoo."""
    if isinstance(reward, partial):
        return {**arguments_of(reward.func), **reward.keywords}
    return {} if reward is definition_of(reward) else constructor_arguments(reward)


def numbers_or_digest(value: Any) -> Any:
    """An argument of the user's code for a checkpoint: a text may be an API key, and a mapping a
    large table."""
    items = value if isinstance(value, list) and len(value) <= MAX_ITEMS else [value]
    if all(isinstance(item, int | float | None) for item in items):
        return value
    return f"{type(value).__name__} #{short_digest(ascii(value).encode())}"


def with_instances(node: Any) -> Any:
    """Settings of rewards or a sampler, in which a node for a program's object describes it too."""
    if not isinstance(node, Mapping):
        return node
    completed = {name: with_instances(child) for name, child in node.items()}
    if str(node.get("_target_")).startswith(f"{local.__name__}."):
        completed[INSTANCE] = describe_reward(reward_at(node))
    return completed


def reward_at(node: Mapping[str, Any]) -> Any:
    """The class, function or object that a node names; see `rlzoo.config.local.node`."""
    target = target_of(node)
    return getattr(target, "instance", target)


def reward_definitions(reward: Any) -> Iterator[Any]:
    """The functions and classes of a reward, or of the rewards in some settings."""
    if isinstance(reward, Mapping):
        if "_target_" in reward:
            yield from reward_definitions(reward_at(reward))
        for child in reward.values():
            if isinstance(child, Mapping):
                yield from reward_definitions(child)
    elif reward is not None:
        yield definition_of(reward)
        for part in reward.parts.values() if isinstance(reward, WeightedReward) else ():
            yield from reward_definitions(part.reward)
