"""Builds tokenizer, prompts, sampler, tools, reward and engine from the settings of a run."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from transformers import PreTrainedTokenizerBase

from rlzoo.config.assembly.given import SETTINGS_ONLY, Given
from rlzoo.config.assembly.rewards import as_reward, reward_by_source
from rlzoo.config.placeholders import is_supervised
from rlzoo.config.settings import Settings
from rlzoo.config.source_nodes import reward_nodes
from rlzoo.data.environment import Environment, make_environment
from rlzoo.data.long_rows import apply_on_too_long
from rlzoo.data.templates import PromptSource
from rlzoo.engines.base import Engine
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import eos_token_ids, load_tokenizer
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.samplers.base import Sampler
from rlzoo.utils.targets import build


class Parts(NamedTuple):
    """What a data module works with. Supervised training has no sampler, reward and engine."""

    tokenizer: PreTrainedTokenizerBase
    source: PromptSource
    environment: Environment | None
    sampler: Sampler | None = None
    reward: WeightedReward | None = None
    engine: Engine | None = None


def build_parts(
    cfg: Settings, given: Given = SETTINGS_ONLY, other_sources: Sequence[PromptSource] = ()
) -> Parts:
    """The parts of a run: those that are given, and the others from its resolved settings.

    Args:
        other_sources: of further benchmarks (`eval=`), whose prompts describe the tools too.
    """
    tokenizer = build_tokenizer(cfg, given)
    source = build_source(cfg, given)
    stop_ids = eos_token_ids(cfg.model.path, tokenizer)
    environment = build_environment(cfg, given, [source, *other_sources], tokenizer, stop_ids)
    if is_supervised(cfg):
        return Parts(tokenizer, source, environment)
    sampler = build(cfg.sampler) if given.sampler is None else given.sampler
    reward = build_reward(cfg, given)
    engine = build_engine(cfg, given, stop_ids, tokenizer.pad_token_id)
    return Parts(tokenizer, source, environment, sampler, reward, engine)


def build_tokenizer(cfg: Settings, given: Given = SETTINGS_ONLY) -> PreTrainedTokenizerBase:
    if given.tokenizer is not None:
        return given.tokenizer
    return load_tokenizer(cfg.model.path, cfg.model.trust_remote_code, cfg.get("tokenizer"))


def build_source(cfg: Settings, given: Given = SETTINGS_ONLY) -> PromptSource:
    source: PromptSource = build(cfg.data) if given.source is None else given.source
    apply_on_too_long(source, cfg.datamodule.get("on_too_long"))
    return source


def build_reward(cfg: Settings, given: Given = SETTINGS_ONLY) -> WeightedReward:
    default_reward = as_reward(cfg.reward) if given.reward is None else given.reward
    return reward_by_source(default_reward, reward_nodes(cfg))


def build_environment(
    cfg: Settings,
    given: Given,
    sources: Sequence[PromptSource],
    tokenizer: PreTrainedTokenizerBase,
    stop_ids: Sequence[int],
) -> Environment | None:
    """The environment, with its tools in the prompts. The first source is that of training."""
    if given.environment is None:
        return make_environment(cfg.get("environment"), sources, tokenizer, stop_ids)
    given.environment.prepare(sources[0].template, tokenizer, stop_ids)
    return given.environment


def build_engine(cfg: Settings, given: Given, stop_ids: Sequence[int], pad_token_id: int) -> Engine:
    """The inference engine. One that holds a transformers model gets that of a given algorithm."""
    if given.engine is not None:
        return given.engine
    accelerator = cfg.engine.get("accelerator")  # of engine=auto
    is_elsewhere = accelerator in ("gpu", "cuda") and cfg.trainer.accelerator == "cpu"
    if is_elsewhere and not torch.cuda.is_available():
        raise UserError(f"engine.accelerator={accelerator}, but there is no GPU. Leave it out.")
    arguments: dict[str, Any] = {"eos_token_ids": stop_ids, "pad_token_id": pad_token_id}
    if given.algo is not None:
        policy = given.algo.policy_source.engine_factory
        if "policy" in cfg.engine:
            arguments["policy"] = policy
        elif "transformers" in cfg.engine:  # engine=auto
            arguments["transformers"] = {"policy": policy}
    engine: Engine = build(cfg.engine, **arguments)
    return engine
