"""Checks that the sampler, the engine and the data are compatible."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from rlzoo.engines.capabilities import check_takes_episodes
from rlzoo.errors import UserError
from rlzoo.logs.limits import Limits
from rlzoo.samplers.base import Sampler, Uniform
from rlzoo.samplers.gvm import GVM
from rlzoo.samplers.hook_results import checked_bounds

if TYPE_CHECKING:
    from rlzoo.rollouts.data import RolloutData

log = logging.getLogger(__name__)


def check_data_parts(data: RolloutData) -> None:
    """Runs those of the checks of `check_parts` that need no algorithm."""
    if data.environment is not None:
        check_takes_episodes(data.engine)
    largest_group(data)
    warn_of_pilots(data, Limits())
    if data.params.truncation is not None:
        problem = (
            f"With {describe_truncation(data)}, your own loss is unbiased only if its log-probs"
            " come from response_scores, which normalizes them over the tokens that could have been"
            " sampled. rlzoo can't correct a loss on raw logits."
        )
        require_opt_in(data, problem, "train an rlzoo algorithm such as GRPO")


def describe_truncation(data: RolloutData) -> str:
    """Returns the settings `top_p` and `top_k` that the user has changed, for a message."""
    top_p = [f"datamodule.top_p={data.top_p:g}"] if data.top_p < 1 else []
    top_k = [f"datamodule.top_k={data.top_k}"] if data.top_k else []
    return " and ".join(top_p + top_k)


def require_opt_in(data: RolloutData, problem: str, fix: str) -> None:
    """Raises a UserError for a problem of top-p or top-k, or warns if the user has accepted it."""
    if not data.allow_truncated_sampling:
        raise UserError(
            f"{problem} To continue anyway, set datamodule.allow_truncated_sampling=true."
            f" Otherwise, {fix}, or set top_p=1 and top_k=0."
        )
    log.warning(problem)


def check_choice(allocator: Sampler, least: int, most: int, mean: float) -> None:
    """Raises a UserError if an adaptive sampler has no room to vary its group sizes.

    That happens if the mean group size equals its lower or upper bound.
    """
    if mean not in (least, most) or isinstance(allocator, Uniform):
        return
    key, change = (allocator.least_key, "Lower") if mean == least else ("n_max", "Raise")
    raise UserError(
        f"{type(allocator).__name__} would behave like uniform sampling: with "
        f"sampler.{key}={mean:.0f} and datamodule.responses_per_prompt={mean:.0f}, every prompt "
        f"gets the same number of responses. {change} the first setting, or use sampler=uniform."
    )


def largest_group(data: RolloutData) -> int:
    """Returns the sampler's largest group size. Raises a UserError if its bounds do not work."""
    prompts = data.prompts_per_allocation
    total = data.responses_per_allocation
    least, most = checked_bounds(data.sampler, prompts, total)
    if data.replay is None and prompts > 1 and data.sampler.max_step_ratio is None:
        check_choice(data.sampler, least, most, total / prompts)
    return most


def warn_of_pilots(data: RolloutData, limits: Limits) -> None:
    """Warns of biased weights, and if the first pilots alone reach `limits.max_responses`."""
    sampler: Sampler = data.sampler
    if isinstance(sampler, GVM) and not sampler.pilots and sampler.weighting == "unbiased":
        log.warning(
            "sampler.pilots=0 with sampler.weighting=unbiased is biased: a prompt's pass rate is "
            "estimated from the same responses that it weights. Use "
            "sampler.weighting=per_prompt_mean, or raise sampler.pilots."
        )
    pilots = sampler.pilots * data.prompts_per_allocation
    if pilots and limits.max_responses is not None and pilots >= limits.max_responses:
        log.warning(
            f"The first {pilots:,} pilot rollouts (sampler.pilots={sampler.pilots} for each of "
            f"{data.prompts_per_allocation} prompts) use up "
            f"limits.max_responses={limits.max_responses:,}, so the run will end after its first "
            "rollout step."
        )
