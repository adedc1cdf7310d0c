"""Checks that algorithm, sampler, reward and data are compatible, before generation starts."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING

from rlzoo.engines.capabilities import capabilities, check_takes_episodes
from rlzoo.errors import UserError
from rlzoo.learning.traits import kl_in_reward
from rlzoo.logs.limits import Limits, pilot_reuse
from rlzoo.loop.connection import connect
from rlzoo.rewards.by_source import trained_rewards
from rlzoo.rewards.parts import soft_overlong
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.rollouts.checks import describe_truncation, largest_group, require_opt_in, warn_of_pilots
from rlzoo.samplers.base import Sampler
from rlzoo.samplers.rounds import Dynamic
from rlzoo.utils.overriding import overrides

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
    from rlzoo.rollouts.data import RolloutData

log = logging.getLogger(__name__)


def check_parts(algo: PolicyAlgorithm, data: RolloutData, limits: Limits) -> None:
    """Raises a UserError if the algorithm, the sampler and the data are incompatible."""
    for check in part_checks(algo, data, limits):
        check()


def part_checks(
    algo: PolicyAlgorithm, data: RolloutData, limits: Limits
) -> Iterator[Callable[[], None]]:
    """Yields the checks that apply to a run, in order.

    They are separate functions so that `plan=` can continue after a check fails.
    """
    rewards = [] if data.reward is None else trained_rewards(data.reward)
    for reward in rewards:
        yield partial(check_reward, algo, reward)
    yield partial(check_same_scale, algo, rewards)
    if algo.routing_replay:
        yield partial(check_routing_replay, algo, data)
    if algo.extends_rollouts and data.replay is None:
        yield partial(check_extension, algo, data)
    if data.partial_rollout_tokens is not None:
        yield partial(
            check_partial_rollouts,
            data.partial_rollout_tokens,
            data.params.max_response_tokens,
            data.sampler,
            has_tools=data.environment is not None,
            prefetch=data.prefetch,
            replay=data.replay,
        )
    if data.prefetch:
        yield partial(check_prefetch, algo, data)
    if data.max_staleness:
        yield partial(check_staleness, algo, data)
    if data.environment is not None:
        yield partial(check_takes_episodes, data.engine)
    yield partial(check_groups, algo, data)
    yield partial(warn_of_pilots, data, limits)
    yield partial(connect, algo, data)
    if data.params.truncation is not None:
        yield partial(check_truncation, algo, data)
    yield partial(check_kl_scale, algo)
    if algo.teachers is not None:
        yield partial(algo.teachers.check, data)


def check_truncation(algo: PolicyAlgorithm, data: RolloutData) -> None:
    """Checks that top-p and top-k only apply to responses from the current weights.

    The trainer can't know which tokens older weights could have sampled.
    """
    reuses_pilots = data.sampler.pilots and pilot_reuse(data.sampler, data) is True
    stale_sources = [
        ("sampler.reuse=true", reuses_pilots, "set sampler.reuse=first_step"),
        (f"max_staleness={data.max_staleness}", data.max_staleness, "set max_staleness=0"),
        ("pipeline=one_step", data.prefetch, "set pipeline=none"),
        ("partial_rollout_tokens", data.partial_rollout_tokens, "remove partial_rollout_tokens"),
        ("replay=", data.replay is not None, "remove replay="),
        (
            f"{type(algo).__name__}.stored_responses",
            overrides(algo, "stored_responses"),
            "use an algorithm without experience replay",
        ),
    ]
    for setting, is_set, fix in stale_sources:
        if is_set:
            problem = (
                f"With {setting}, older weights sample the responses, so the correction for"
                f" {describe_truncation(data)} is only approximate, and gradients are biased."
            )
            require_opt_in(data, problem, fix)
            return


def check_kl_scale(algo: PolicyAlgorithm) -> None:
    """Warns if a KL penalty in the reward would be scaled by the group's standard deviation."""
    if kl_in_reward(algo) and getattr(algo, "scale_by_std", False):
        log.warning(
            "algo.kl_in=reward with algo.scale_by_std=true: if all responses to a prompt are "
            "correct, or all wrong, their rewards differ only in the KL penalty, which is then "
            "scaled up regardless of algo.kl_coef. Use algo.kl_in=loss or algo.scale_by_std=false."
        )


def check_extension(algo: PolicyAlgorithm, data: RolloutData) -> None:
    """Raises a UserError for settings that do not work with the hook `extend_rollouts`.

    The hook needs complete single-turn responses from the current policy. `max_staleness` is
    rejected separately, by `staleness_obstacle`.
    """
    obstacles = {
        "tools=, agent= or environment=": data.environment is not None,
        "pipeline=one_step": data.prefetch,
        f"partial_rollout_tokens={data.partial_rollout_tokens}": data.partial_rollout_tokens,
    }
    for setting, is_set in obstacles.items():
        if is_set:
            raise UserError(
                f"{type(algo).__name__}.extend_rollouts does not work with {setting}, because it "
                "needs complete single-turn responses from the current policy. Remove that "
                "setting, or use an algorithm without this hook, such as algo=grpo."
            )


def check_routing_replay(algo: PolicyAlgorithm, data: RolloutData) -> None:
    """Raises a UserError if responses would reach the trainer without the engine's routes."""
    obstacles = {
        "replay=, whose files contain no expert routing": data.replay is not None,
        "tools=, agent= or environment=": data.environment is not None,
        "partial_rollout_tokens": data.partial_rollout_tokens is not None,
        "max_staleness": data.max_staleness > 0,
        "images": algo.policy_source.options.get("images") is True,
        f"{type(algo).__name__}.extend_rollouts": algo.extends_rollouts,
    }
    for setting, is_set in obstacles.items():
        if is_set:
            raise UserError(
                f"algo.routing_replay=true does not work with {setting}. Remove one of them."
            )
    engine = capabilities(data.engine)
    if engine.runs_in_own_process or engine.use_routes is None:
        raise UserError(
            f"algo.routing_replay=true, but {engine.class_name} doesn't return expert routing. "
            "Set engine=vllm or engine=transformers, or algo.routing_replay=false."
        )


def check_reward(algo: PolicyAlgorithm, reward: WeightedReward) -> None:
    """Raises a UserError if algorithm and `WeightedReward` both apply the same penalty."""
    wrong = reward.parts[reward.verdict].declaration.wrong
    if algo.reward_scale == "plus_minus_one" and wrong < 0:
        raise UserError(
            f"reward.parts.{reward.verdict}.wrong={wrong:g} and"
            " algo.reward_scale=plus_minus_one both penalize a wrong answer. Use one of them:"
            f" reward.parts.{reward.verdict}.wrong=0.0 or algo.reward_scale=zero_one."
        )
    penalties = [n for n, x in reward.parts.items() if x.function is soft_overlong and x.weight]
    if algo.overlong_buffer and penalties:
        raise UserError(
            f"reward.parts.{penalties[0]} and algo.overlong_buffer={algo.overlong_buffer:g} apply "
            "the same penalty. Set algo.overlong_buffer=0.0 to keep only the one in the reward, "
            "which is logged."
        )


def check_same_scale(algo: PolicyAlgorithm, rewards: list[WeightedReward]) -> None:
    """Checks that `reward_scale=plus_minus_one` is valid for a mixture of data sets.

    That setting needs the same reward for a correct answer in every data set, so a UserError is
    raised if they differ.
    """
    weights = sorted({reward.parts[reward.verdict].weight for reward in rewards})
    if algo.reward_scale == "plus_minus_one" and len(weights) > 1:
        raise UserError(
            "algo.reward_scale=plus_minus_one requires the same reward for a correct answer in "
            f"all sources, but they have {weights}. Use the same weight for each source's "
            "correctness reward, or set algo.reward_scale=zero_one."
        )


def check_prefetch(algo: PolicyAlgorithm, data: RolloutData) -> None:
    """Raises a UserError if `pipeline=one_step` cannot overlap generation and training."""
    name = type(algo).__name__
    problem = None
    engine = capabilities(data.engine)
    if not engine.runs_in_own_process:
        problem = (
            f"{engine.class_name} generates in the trainer's process, so it can't overlap with "
            "training. Use engine=transformers_process (CPU), or engine=vllm_server on other "
            "devices"
        )
    elif not algo.uses_advantages:
        problem = f"{name} has no advantages, so importance weights cannot correct for the lag"
    elif algo.tis_cap is None and not algo.has_auto_tis_cap:
        problem = (
            "responses come from the weights of the previous rollout step, which requires "
            "truncated importance sampling. Set algo.tis_cap=2.0"
        )
    elif data.sampler.max_rounds > 1:
        problem = (
            "this sampler needs the rewards of a round before it generates the next. Use"
            f" {one_round_setting(data.sampler) or 'sampler=uniform or gvm'}"
        )
    elif data.sampler.per_step:
        problem = (
            f"{type(data.sampler).__name__} needs the rewards of the previous rollout step. Use"
            " sampler=uniform or gvm"
        )
    elif data.steps_per_allocation == 1:
        problem = (
            "rollouts per prompt are reallocated at every rollout step. Raise "
            "datamodule.prompts_per_epoch, or datamodule.refresh_every if it is set"
        )
    if problem:
        raise UserError(
            f"Can't use pipeline=one_step: {problem}. Alternatively, set pipeline=none."
        )


def one_round_setting(sampler: Sampler) -> str | None:
    """Returns a setting that makes the sampler generate in a single round, or None."""
    if isinstance(sampler, Dynamic):
        return "sampler.oversample=true, which fills a step in one round"
    return None


def check_staleness(algo: PolicyAlgorithm, data: RolloutData) -> None:
    if problem := staleness_obstacle(algo, data):
        raise UserError(
            f"Can't use max_staleness={data.max_staleness}: {problem}. Alternatively, set "
            "max_staleness=0."
        )


def staleness_obstacle(algo: PolicyAlgorithm, data: RolloutData) -> str | None:
    """Explains why a run cannot use `max_staleness` above 0 and how to fix it, or returns None."""
    engine = capabilities(data.engine)
    if data.prefetch:
        return "pipeline=one_step already overlaps generation with training. Set pipeline=none"
    if data.partial_rollout_tokens is not None:
        return "it already continues responses across updates. Remove partial_rollout_tokens"
    if algo.extends_rollouts and data.replay is None:
        return f"{type(algo).__name__}.extend_rollouts needs on-policy steps. Use algo=grpo"
    if not algo.uses_advantages:
        return (
            f"the loss of {type(algo).__name__} has no advantages, so importance weights cannot "
            "correct for off-policy tokens. Use an algorithm such as algo=grpo"
        )
    if data.sampler.max_rounds > 1:
        return (
            f"{type(data.sampler).__name__} needs the rewards of a round before it generates the"
            " next, within one rollout step. Use"
            f" {one_round_setting(data.sampler) or 'sampler=auto, uniform or gvm'}"
        )
    if (size := engine.tensor_parallel) > 1:
        return (
            f"with engine.tensor_parallel={size}, the processes that share an engine would send it"
            " different requests. Use engine=vllm_server"
        )
    if not engine.takes_follow_ups:
        return (
            f"{engine.class_name} doesn't accept new requests during generation. Implement the "
            "`follow_ups` parameter of rlzoo.engines.base.Engine"
        )
    return None


def usual_segment_tokens(max_response_tokens: int) -> int:
    """Suggests a value for `partial_rollout_tokens`: a quarter of the response limit.

    With this value, any response ends within four rollout steps.
    """
    return math.ceil(max_response_tokens / 4)


def check_partial_rollouts(
    tokens: int, limit: int, sampler: Sampler, *, has_tools: bool, prefetch: bool, replay: object
) -> None:
    """Raises a UserError if `partial_rollout_tokens` has no effect or conflicts with a setting.

    Args:
        tokens, limit: the values of `partial_rollout_tokens` and `max_response_tokens`.
    """
    name = type(sampler).__name__
    problem = None
    if tokens >= limit:
        problem = (
            f"no response is longer than max_response_tokens={limit}, so none would be split. Use "
            f"fewer tokens, such as {usual_segment_tokens(limit)}"
        )
    elif replay is not None:
        problem = f"replay={replay} doesn't generate responses. Remove replay="
    elif has_tools:
        problem = (
            "an episode with tools=, agent= or environment= can't be paused until the next "
            "rollout step, because its state can't be checkpointed. Use single-turn training"
        )
    elif prefetch:
        problem = "pipeline=one_step only prefetches complete responses. Set pipeline=none"
    elif sampler.max_rounds > 1 and not sampler.replaces:
        problem = (
            f"{name} adds responses to a group based on rewards from the same rollout step, but "
            "those rewards may arrive several steps later. Use sampler=auto, uniform, gvm or "
            "dynamic"
        )
    elif sampler.max_step_ratio is not None:
        problem = (
            f"{name} sets the size of each rollout step (max_step_ratio), but its responses may "
            "finish in different steps. Use a sampler with steps of a fixed size"
        )
    elif sampler.max_oversampling > 1:
        problem = (
            f"{name} chooses among all groups that start in a rollout step, but they may finish "
            "in different steps. Use sampler=dynamic with sampler.oversample=false, whose "
            "replacements then start in the next step"
        )
    elif sampler.reuse not in (False, "auto"):
        problem = (
            f"{name} trains on pilot rollouts in the step that samples their prompt, but the "
            "group may finish in a later step. Set sampler.reuse=false"
        )
    if problem:
        raise UserError(
            f"Can't use partial_rollout_tokens={tokens}: {problem}. Alternatively, remove "
            "partial_rollout_tokens."
        )


def check_groups(algo: PolicyAlgorithm, data: RolloutData) -> None:
    """Raises a UserError if the sampler's group sizes are infeasible or too small to train on."""
    most = largest_group(data)
    # The groups of `replay=` do not depend on the sampler, and `extend_rollouts` may add responses
    # to groups that are too small.
    if data.replay is not None or algo.extends_rollouts:
        return
    least = algo.smallest_group
    if most < least:
        raise UserError(
            f"{type(algo).__name__} compares responses to the same prompt, but with "
            f"datamodule.responses_per_prompt={data.responses_per_prompt} this sampler gives no "
            f"prompt more than {most}, so every advantage would be 0. Set "
            f"datamodule.responses_per_prompt (and sampler.n_max) to at least {least}, for "
            "example 8, or use an algorithm that doesn't need groups, such as algo=reinforce."
        )
    if most == 1 and algo.teachers is not None and getattr(algo, "singleton", None) == "zero":
        log.warning(
            "No prompt gets more than one response, so rewards can't be compared and only "
            "algo.teacher provides a training signal. To train on rewards too, set "
            "datamodule.responses_per_prompt to at least 2, or algo.singleton=reward."
        )
