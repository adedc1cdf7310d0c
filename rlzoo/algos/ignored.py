"""Warnings of settings that have no effect on an algorithm."""

import logging
from typing import Literal, Protocol

from rlzoo.learning.traits import Described, kl_in_reward

log = logging.getLogger(__name__)


class Shaping(Described, Protocol):
    """The settings that `PolicyAlgorithm.shape_rewards` applies."""

    reward_scale: Literal["zero_one", "plus_minus_one"]
    overlong_buffer: float


def warn_of_ignored(setting: str, reason: str, fix: str) -> None:
    log.warning(f"{setting} has no effect with {reason}. {fix}")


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
