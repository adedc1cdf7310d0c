"""Relaxes the data settings if the reward function needs no reference answers."""

import logging
from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig

from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.environment_reward import use_environment_reward
from rlzoo.config.signatures import signature_of
from rlzoo.config.source_nodes import data_nodes, reward_keys, reward_nodes
from rlzoo.data.answers import ANY
from rlzoo.data.columns import AUTO, OPTIONAL
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.targets import ancestors

log = logging.getLogger(__name__)


def reward_parts(reward: DictConfig) -> list[DictConfig]:
    return [part for part in (reward.get("parts") or {"": reward}).values() if part]


def has_verifier(reward: DictConfig) -> bool:
    """Returns whether the reward includes the math verifier, which needs answers as text."""
    return any("MathReward" in ancestors(part["_target_"]) for part in reward_parts(reward))


def reads_answers(reward: DictConfig) -> bool:
    """Returns whether any of the summed reward functions needs reference answers.

    The math verifier needs them, unless it is a `MajorityVote`. So does any function with a
    parameter named `answer` or `ground_truth`.
    """
    names = {name for part in reward_parts(reward) for name in signature_of(part).arguments}
    classes = [ancestors(part["_target_"]) for part in reward_parts(reward)]
    verifies = any("MathReward" in bases and "MajorityVote" not in bases for bases in classes)
    return verifies or not names.isdisjoint({"answer", "ground_truth"})


def adapt_to_rewards(cfg: DictConfig) -> None:
    """Makes each data set's reference answers optional if its reward does not need them.

    See `accept_missing_answers`. An environment's own reward first replaces the default reward.
    """
    use_environment_reward(cfg)
    rewards = reward_nodes(cfg)
    for name, data in data_nodes(cfg).items():
        reward = rewards.get(name or "") or cfg.reward
        if reward is not None:
            accept_missing_answers(data, reward, cfg.get("environment"))
        elif data.get("answer_column") == AUTO:
            # The user passed the reward as a Python object, so the config does not show whether the
            # reward needs reference answers.
            data.answer_column = OPTIONAL


def adapt_suites(cfg: DictConfig, resumed: Mapping[str, Any] | None) -> None:
    """Applies `accept_missing_answers` to the benchmarks of a run that has a single reward.

    Args:
        resumed: the configuration in the checkpoint. Its `auto` values stay, so that the scores
            remain comparable.
    """
    if not cfg.get("eval") or cfg.get("reward") is None or reward_keys(cfg):
        return
    before = dict(leaves(resumed or {}))
    for name, suite in cfg.eval.items():
        if data := suite and suite.get("data"):
            keys = [key for key in ("answer_column", "answer_format") if data.get(key) == AUTO]
            accept_missing_answers(data, cfg.reward, cfg.get("environment"))
            for key in keys:
                if before.get(f"eval.{name}.data.{key}") == AUTO:
                    data[key] = AUTO


def accept_missing_answers(data: DictConfig, reward: DictConfig, environment: Any = None) -> None:
    """Allows missing or non-text reference answers if the reward can work with them.

    The answer column becomes optional if the reward does not need it, or if an agent may return the
    reward. Answers may be arbitrary objects unless the math verifier reads them.
    """
    needs_answers = reads_answers(reward) and not is_agent_node(environment)
    if data.get("answer_column") == AUTO and not needs_answers:
        data.answer_column = OPTIONAL
    if data.get("answer_format") == ANY and has_verifier(reward):
        # Warn instead of raising an error: `answer_format=any` may come from the saved
        # `config.yaml` of a run that used a different reward.
        log.warning(
            "data.answer_format=any keeps reference answers as objects, which the math verifier "
            "can't read. Detecting the format automatically instead. Remove the setting, or use "
            "your own reward function."
        )
    if data.get("answer_format") in (AUTO, ANY):
        data.answer_format = AUTO if has_verifier(reward) else ANY
