"""Warnings of settings that have no effect on an algorithm."""

import logging
from collections.abc import Callable, Iterable
from typing import Literal, Protocol

from rlzoo.algos.passes import OLD_TOKENS_CAP
from rlzoo.introspection import constructor_signature, is_own
from rlzoo.learning.losses import Method, TISMode
from rlzoo.learning.traits import Described, kl_in_reward

log = logging.getLogger(__name__)

CLIP_SETTINGS = ("clip_low", "clip_high", "dual_clip")
TIS_SETTINGS = ("tis_cap", "tis_mode", "tis_min")  # their weights multiply the advantages


class Shaping(Described, Protocol):
    """The settings that `PolicyAlgorithm.shape_rewards` applies."""

    reward_scale: Literal["zero_one", "plus_minus_one"]
    overlong_buffer: float


class Dependent(Shaping, Protocol):
    """The settings that decide whether other settings apply."""

    uses_advantages: bool
    tis_cap: float | None
    tis_mode: TISMode


def ignores(*names: str) -> Callable[[Method], Method]:
    """Declares the arguments of an algorithm that have no effect with its `policy_loss`. An
    override of that method may read them, so it does not inherit the declaration."""

    def declare(method: Method) -> Method:
        vars(method)["ignored_settings"] = names
        return method

    return declare


def warn_of_ignored(setting: str, reason: str, fix: str) -> None:
    log.warning(f"{setting} has no effect with {reason}. {fix}")


def warn_if_set(
    algo: object, names: Iterable[str], reason: str, fix: str = "Remove the setting."
) -> None:
    """Names each of these arguments that is neither None, which turns it off, nor its default."""
    parent = next(cls for cls in type(algo).__mro__ if is_own(cls))
    parameters = constructor_signature(parent).parameters
    for name in names:
        value = getattr(algo, name)
        if name in parameters and value not in (None, parameters[name].default):
            warn_of_ignored(f"algo.{name}={value}", reason, fix)


def warn_of_dependent_settings(algo: Dependent) -> None:
    """Names each setting that modifies a term or a correction which is turned off."""
    if not algo.kl_coef:
        fix = "Set algo.kl_coef above 0."
        warn_if_set(algo, ("kl_estimator", "kl_in"), "algo.kl_coef=0", fix)
    if not algo.overlong_buffer:
        fix = "Set algo.overlong_buffer above 0."
        warn_if_set(algo, ("overlong_penalty",), "algo.overlong_buffer=0", fix)
    if not algo.uses_advantages:
        return
    if algo.tis_mode == "token_truncate":
        fix = "Set algo.tis_mode=token_mask or geometric_mask."
        warn_if_set(algo, ("tis_min",), "algo.tis_mode=token_truncate", fix)
    elif algo.tis_cap is None:
        log.warning(
            f"algo.tis_mode={algo.tis_mode} without algo.tis_cap applies only in rollout steps with"
            f" tokens of older weights, such as partial rollouts, with a cap of {OLD_TOKENS_CAP:g}."
            " To apply it in all steps, set algo.tis_cap."
        )


def warn_of_ignored_shaping(algo: Shaping, reason: str) -> None:
    """Names each setting that changes the result of `shape_rewards`, which nothing reads.

    Args:
        reason: completes "has no effect with".
    """
    if algo.reward_scale == "plus_minus_one":
        fix = "Set algo.reward_scale=zero_one."
        warn_of_ignored("algo.reward_scale=plus_minus_one", reason, fix)
    if algo.overlong_buffer:
        fix = "Set algo.overlong_buffer=0.0, or use an algorithm that applies it, such as GRPO."
        warn_of_ignored(f"algo.overlong_buffer={algo.overlong_buffer:g}", reason, fix)
    if kl_in_reward(algo):
        fix = "The run has no KL penalty. Set algo.kl_in=loss."
        warn_of_ignored("algo.kl_in=reward", reason, fix)
