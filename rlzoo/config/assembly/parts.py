"""Builds tokenizer, prompts, sampler, tools, reward and engine from the settings of a run."""

import logging
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from transformers import PreTrainedTokenizerBase

from rlzoo.config.assembly.build_inputs import SETTINGS_ONLY, Given
from rlzoo.config.assembly.rewards import as_reward, reward_by_source
from rlzoo.config.placeholders import is_supervised
from rlzoo.config.settings import Settings
from rlzoo.config.source_nodes import reward_nodes
from rlzoo.data.environment import Environment, make_environment, with_turn_ends
from rlzoo.data.long_rows import apply_on_too_long
from rlzoo.data.templates import PromptSource, PromptTemplate
from rlzoo.data.turn_ends import turn_end_ids
from rlzoo.engines.base import Engine
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import eos_token_ids, load_tokenizer, set_turn_ends
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.samplers.base import Sampler
from rlzoo.utils.targets import build

log = logging.getLogger(__name__)


class Parts(NamedTuple):
    """The components of a data module. Supervised training has no sampler, reward or engine."""

    tokenizer: PreTrainedTokenizerBase
    source: PromptSource
    environment: Environment | None
    sampler: Sampler | None = None
    reward: WeightedReward | None = None
    engine: Engine | None = None


def build_parts(
    cfg: Settings, given: Given = SETTINGS_ONLY, other_sources: Sequence[PromptSource] = ()
) -> Parts:
    """Builds a run's components from its settings, except those that the user passed as objects.

    Args:
        other_sources: the prompt sources of the `eval=` benchmarks, whose prompts also need the
            tool descriptions.
    """
    tokenizer = build_tokenizer(cfg, given)
    source = build_source(cfg, given)
    eos_ids = eos_token_ids(cfg.model.path, tokenizer)
    environment = build_environment(cfg, given, [source, *other_sources], tokenizer, eos_ids)
    if is_supervised(cfg):
        return Parts(tokenizer, source, environment)
    sampler = build(cfg.sampler) if given.sampler is None else given.sampler
    reward = build_reward(cfg, given)
    ends_turns = cfg.datamodule.end_of_turn == "template"
    answer_ends = turn_end_ids([source.template], tokenizer, eos_ids) if ends_turns else []
    set_turn_ends(tokenizer, answer_ends)
    stop_ids = with_turn_ends([*eos_ids, *answer_ends], environment)
    if turn_ends := [token_id for token_id in stop_ids if token_id not in eos_ids]:
        report_turn_ends(turn_ends, tokenizer, given.engine)
    engine = build_engine(cfg, given, stop_ids, tokenizer.pad_token_id)
    return Parts(tokenizer, source, environment, sampler, reward, engine)


def build_tokenizer(cfg: Settings, given: Given = SETTINGS_ONLY) -> PreTrainedTokenizerBase:
    if given.tokenizer is not None:
        return given.tokenizer
    return load_tokenizer(cfg.model.path, cfg.model.trust_remote_code, cfg.get("tokenizer"))


def build_source(cfg: Settings, given: Given = SETTINGS_ONLY) -> PromptSource:
    source: PromptSource = build(cfg.data) if given.source is None else given.source
    apply_on_too_long(source, cfg.datamodule.get("on_too_long"))
    if given.source is not None and given.environment is None and not cfg.get("environment"):
        # An earlier run with an environment may have used the same object.
        if isinstance(source.template, PromptTemplate):
            source.template.remove_tools()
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
    """Builds the environment, and adds its tool descriptions to the prompts.

    The first source must be the training data. An environment that the user passed as an object is
    prepared only for that source.
    """
    if given.environment is None:
        return make_environment(cfg.get("environment"), sources, tokenizer, stop_ids)
    given.environment.prepare(sources[0].template, tokenizer, stop_ids)
    return given.environment


def report_turn_ends(
    token_ids: Sequence[int], tokenizer: PreTrainedTokenizerBase, engine: Engine | None
) -> None:
    """Logs the tokens that end a turn although they are not among the model's EOS tokens.

    Args:
        engine: the engine that the user has built, if any. It keeps its own end tokens.
    """
    tokens = " or ".join(repr(tokenizer.decode([token_id])) for token_id in token_ids)
    ending = f"The chat template ends a turn with {tokens}, which is not an EOS token of the model."
    if engine is None:
        log.info(f"{ending} Generation stops there too.")
    elif not {*token_ids} <= {*getattr(engine, "eos_token_ids", ())}:
        log.warning(f"{ending} Make sure that your engine's eos_token_ids include {token_ids}.")


def build_engine(cfg: Settings, given: Given, stop_ids: Sequence[int], pad_token_id: int) -> Engine:
    """Builds the inference engine.

    If the user passed an algorithm, an engine that runs a transformers model loads that algorithm's
    model.
    """
    if given.engine is not None:
        return given.engine
    # Only engine=auto has the key `accelerator`.
    accelerator = cfg.engine.get("accelerator")
    is_elsewhere = accelerator in ("gpu", "cuda") and cfg.trainer.accelerator == "cpu"
    if is_elsewhere and not torch.cuda.is_available():
        raise UserError(
            f"engine.accelerator={accelerator}, but no GPU is available. Remove the setting."
        )
    arguments: dict[str, Any] = {"eos_token_ids": stop_ids, "pad_token_id": pad_token_id}
    if given.algo is not None:
        policy = given.algo.policy_source.engine_factory
        if "policy" in cfg.engine:
            arguments["policy"] = policy
        elif "transformers" in cfg.engine:
            # engine=auto keeps the settings of the transformers engine under the key
            # `transformers`.
            arguments["transformers"] = {"policy": policy}
    engine: Engine = build(cfg.engine, **arguments)
    return engine
