"""Connects an algorithm to the data module that it trains on."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rlzoo.errors import UserError

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
    from rlzoo.rollouts.data import RolloutData


def connect(algo: PolicyAlgorithm, data: RolloutData) -> None:
    """Gives the algorithm the values that it needs from the data module, such as the pad token.

    These are values of the reward, the tokenizer, sampling and memory use.

    Raises:
        UserError: the algorithm's temperature or length limit differs from the data module's. The
            length limit is compared only if the algorithm was constructed without a `pad_token_id`.
    """
    reward = data.reward
    sampling = data.params
    if reward is not None:
        follow_truncation(algo, reward.truncated == "drop")
        algo.right_reward = reward.parts[reward.verdict].weight
        algo.part_weights = {name: part.weight for name, part in reward.parts.items()}
    if "pad_token_id" in algo.from_data:
        algo.pad_token_id = data.tokenizer.pad_token_id
        if algo.has_auto_microbatches:
            algo.tokens_per_microbatch = data.tokens_per_microbatch
    algo.logprob_passes.is_truncated = sampling.truncation is not None
    if "temperature" in algo.from_data:
        algo.temperature = sampling.temperature
    if "max_response_tokens" in algo.from_data:
        algo.max_response_tokens = sampling.max_response_tokens
    check_sampling(algo, sampling.temperature, sampling.max_response_tokens)


def follow_truncation(algo: PolicyAlgorithm, drops: bool) -> None:
    """Turns `overlong_filter` on for a reward that drops, and off again for a later `fit`."""
    if drops and not algo.overlong_filter:
        algo.from_data.add("overlong_filter")
    if "overlong_filter" in algo.from_data:
        algo.overlong_filter = drops


def check_sampling(algo: PolicyAlgorithm, temperature: float, max_response_tokens: int) -> None:
    if algo.temperature != temperature:
        raise UserError(
            f"algo.temperature={algo.temperature}, but responses are sampled at "
            f"datamodule.temperature={temperature}, so log-probs would come from a different "
            "distribution. Set only datamodule.temperature; algo.temperature defaults to it."
        )
    if "pad_token_id" in algo.from_data and algo.max_response_tokens != max_response_tokens:
        raise UserError(
            f"{type(algo).__name__} has max_response_tokens={algo.max_response_tokens}, but "
            f"responses are limited to {max_response_tokens} tokens. Set only "
            "RolloutDataModule(max_response_tokens=...); the algorithm uses that value."
        )
    if algo.teachers is not None:
        algo.teachers.check_temperature(temperature)
