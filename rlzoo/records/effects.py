"""Classifies the effect of changing each setting, and says when a change is allowed.

Resumes, studies and evaluations allow, warn of or refuse a change according to its effect.

A setting's effect is declared in the signature that takes it (`rlzoo.declarations.Effect`). `TABLE`
covers the settings that no rlzoo signature takes, and gives the default effect for each group's
arguments.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping
from enum import Enum, IntEnum
from fnmatch import fnmatchcase
from itertools import accumulate
from typing import Any

from rlzoo.declarations import Effect
from rlzoo.utils.introspection import declared_by
from rlzoo.utils.signatures import call_signature

# Groups the settings, given as key patterns, by the effect of changing them. A pattern also applies
# to all keys nested below it.
TABLE = {
    Effect.NOTHING: (
        *("*run_dir", "debug", "report", "reporter", "logger"),
        *("strategy.timeout", "trainer.strategy.timeout"),
    ),
    Effect.EXECUTION: (
        *("ckpt_path", "resume", "trial", "plan", "limits", "sizes", "val_every", "eval"),
        *("callbacks", "trainer", "strategy._target_", "strategy.stage", "engine._target_"),
        # With strategy=auto, these two keys repeat the trainer's devices and nodes.
        *("strategy.devices", "strategy.nodes"),
    ),
    Effect.CONTENT: ("data", "replay", "tokenizer", "model.path"),
    Effect.ROUNDING: (
        *("engine", "num_threads", "trainer.deterministic", "trainer.benchmark"),
        *("algo.optimizer.fused", "algo.optimizer.foreach"),
    ),
    Effect.TRAINING: (
        *("trainer.accelerator", "trainer.precision", "trainer.gradient_clip_*"),
        *("sizes.max_response_tokens", "sizes.max_solution_tokens"),
        # These arguments of transformers' LR schedulers, such as `num_warmup_steps`, are not stored
        # in a checkpoint's scheduler state. So changing them on resume affects training.
        "algo.scheduler.num_*",
    ),
    Effect.SCORES: (
        *("reward", "reward_by_source", "environment"),
        *("data.weights", "data.sources.*.weight"),
    ),
    Effect.RUN: (
        *("seed", "init_from", "sampler", "sizes.prompts_per_epoch", "sizes.responses_per_step"),
        *("algo._target_", "datamodule._target_", "model._target_"),
        *("model.weights", "model.config"),
    ),
}
# The top-level key that holds the reward of each data set in a mixture. Null means that the data
# set uses the run's reward.
REWARDS = "reward_by_source"

# These attributes of a reward list its arguments that a resume or an evaluation may change.
LISTS = {"free_on_resume": Effect.EXECUTION, "without_effect": Effect.NOTHING}


class Action(Enum):
    ALLOW = "allow"
    WARN = "warn"
    REFUSE = "refuse"


class Caller(IntEnum):
    """Why two runs' settings are being compared, such as for a resume or an evaluation.

    Each value is a column of `ACTIONS`, the table that says which changes are allowed.
    """

    EXACT = 0  # a resume with resume=exact
    WEIGHTS = 1  # a resume with resume=weights
    # A resume in a user's own Trainer. Also used for resume=exact if a user's Trainer wrote the
    # checkpoint.
    TRAINER = 2
    # An evaluation that adds more responses to those that an earlier evaluation saved.
    EVALUATION = 3
    # `rlzoo study` or `rlzoo curate`, when it reuses a finished result.
    STORED_RESULT = 4


RESUMES = (Caller.EXACT, Caller.WEIGHTS, Caller.TRAINER)
ALLOW, WARN, REFUSE = Action
ACTIONS = {
    Effect.NOTHING: (ALLOW, ALLOW, ALLOW, ALLOW, ALLOW),
    Effect.EXECUTION: (ALLOW, ALLOW, ALLOW, REFUSE, REFUSE),
    Effect.CONTENT: (ALLOW, ALLOW, ALLOW, ALLOW, REFUSE),
    Effect.ROUNDING: (WARN, ALLOW, ALLOW, ALLOW, REFUSE),
    Effect.CODE: (WARN, WARN, WARN, REFUSE, REFUSE),
    Effect.TRAINING: (REFUSE, ALLOW, WARN, REFUSE, REFUSE),
    Effect.REWARDS: (REFUSE, ALLOW, WARN, REFUSE, REFUSE),
    Effect.SCORES: (REFUSE, ALLOW, WARN, REFUSE, REFUSE),
    Effect.OPTIMIZER: (REFUSE, ALLOW, REFUSE, REFUSE, REFUSE),
    Effect.RUN: (REFUSE, REFUSE, REFUSE, REFUSE, REFUSE),
}


def effect_of(key: str, declared: Mapping[str, Effect]) -> Effect:
    """Returns the effect of changing a setting, or `Effect.TRAINING` if none is declared.

    If several prefixes of the dotted key have an effect, the longest one wins.

    Signatures are ignored inside a node that does not affect training, such as `eval`, because they
    declare what an argument means for training.

    Args:
        declared: the effects that signatures declare, by dotted key.
    """
    effect = Effect.TRAINING
    for prefix in key_prefixes(key):
        if listed := listed_effect(prefix):
            effect = listed
        elif effect not in (Effect.NOTHING, Effect.EXECUTION):
            effect = declared.get(prefix, effect)
    return effect


def key_prefixes(key: str) -> list[str]:
    """Returns the prefixes of a dotted key, shortest first: `a`, `a.b` and `a.b.c` for `a.b.c`."""
    return [*accumulate(key.split("."), "{}.{}".format)]


def listed_effect(key: str) -> Effect | None:
    for effect, patterns in TABLE.items():
        if any(fnmatchcase(key, pattern) for pattern in patterns):
            return effect
    return None


def declared_effects(target: Callable[..., Any], is_reward: bool = False) -> dict[str, Effect]:
    """Returns the declared `Effect` of changing each argument of a function or class.

    For a class, the declarations of its ancestors are included.

    Args:
        is_reward: whether the target is a reward. If a reward subclass names an argument again, the
            inherited effect is dropped, because its meaning may differ. For example, `max_tokens`
            is a spending limit in `Judge`, but may be a length in a subclass.
    """
    if not isinstance(target, type):
        declared = declared_by(target, Effect) if inspect.isfunction(target) else {}
        return declared | listed_effects(getattr(target, "__dict__", {}))
    effects: dict[str, Effect] = {}
    for cls in reversed(target.__mro__[:-1]):
        constructor = vars(cls).get("__init__")
        if inspect.isfunction(constructor):
            for name in own_arguments(cls) if is_reward else ():
                effects.pop(name, None)
            effects |= declared_by(constructor, Effect)
        effects |= listed_effects(vars(cls))
    return effects


def own_arguments(cls: type) -> list[str]:
    """Returns the constructor arguments of a class, without inherited dataclass fields."""
    if "__dataclass_fields__" in vars(cls):
        return [*inspect.get_annotations(cls)]
    return [*call_signature(vars(cls)["__init__"]).parameters]


def is_reward_key(key: str) -> bool:
    return not {"reward", "reward_by_source"}.isdisjoint(key.split("."))


def is_sum(key: str, node: Mapping[str, Any]) -> bool:
    """Returns whether a config node describes a `WeightedReward`, a sum of reward functions."""
    return is_reward_key(key) and isinstance(node.get("parts"), Mapping)


def deciding_names(node: Mapping[str, Any]) -> list[str]:
    """Returns the names of the summed rewards that decide whether a response is correct."""
    verdict = node.get("verdict", "accuracy")
    return [*verdict] if isinstance(verdict, list) else [verdict]


def parts_without_verdict(node: Mapping[str, Any], key: str = "") -> Iterator[str]:
    """Yields the dotted keys of the reward terms that do not judge correctness."""
    if is_sum(key, node):
        deciding = deciding_names(node)
        yield from (f"{key}.parts.{name}" for name in node["parts"] if name not in deciding)
        return
    for name, child in node.items():
        if isinstance(child, Mapping):
            yield from parts_without_verdict(child, f"{key}.{name}" if key else name)


def listed_effects(attributes: Mapping[str, Any]) -> dict[str, Effect]:
    """Returns the effects that the attributes in `LISTS` declare, by argument."""
    effects: dict[str, Effect] = {}
    for attribute, effect in LISTS.items():
        names = attributes.get(attribute, ())
        effects |= dict.fromkeys([names] if isinstance(names, str) else names, effect)
    return effects
