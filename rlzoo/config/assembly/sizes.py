"""Resolves the size settings that depend on the data and the model (see `rlzoo.data.sizes`).

`${at_most:1024}` in conf/model/hf.yaml means 1024, or less if the data has fewer prompts or the
model has a shorter context. `${passes:3}` ends a run that has no other limit after three passes
over the data. If it is the value of `limits.max_responses`, it applies in addition to other limits.
"""

import logging
from collections.abc import Mapping
from functools import partial
from typing import Any

from transformers import PretrainedConfig

from rlzoo.config.assembly.build_inputs import SETTINGS_ONLY, Given
from rlzoo.config.assembly.overlap import benchmark_questions, remaining_prompts
from rlzoo.config.assembly.parts import build_environment, build_source, build_tokenizer
from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.placeholders import (
    automatic_passes,
    automatic_sizes,
    is_supervised,
    placeholder_arguments,
    written_passes,
)
from rlzoo.config.settings import Settings
from rlzoo.config.source_nodes import data_nodes
from rlzoo.data.log import without_data_log
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.sizes import DataSize, Sizes, fit_sizes, measure_prompts
from rlzoo.logs.limits import allocation_steps
from rlzoo.models.loading import longest_sequence
from rlzoo.models.tokenizer import eos_token_ids
from rlzoo.utils.cluster import is_first
from rlzoo.utils.targets import is_kind, target_of

log = logging.getLogger(__name__)


def find_data_size(cfg: Settings, given: Given, model: PretrainedConfig) -> DataSize | None:
    """Counts or measures the run's prompts, or returns None if neither is needed.

    The prompts are measured if an automatic size or limit depends on them. Otherwise, they are only
    counted, and only if some come from files. Supervised training needs neither.
    """
    if is_supervised(cfg):
        return None
    if automatic_sizes(cfg) or automatic_passes(cfg):
        return measure_data(cfg, given, lengths_follow_prompts(cfg, model), with_benchmarks=True)
    nodes = () if cfg.data is None else data_nodes(cfg).values()
    # Count the prompts only if some come from files (`FilePrompts`). Most other datasets generate
    # their prompts.
    has_files = any(is_kind(target_of(data), FilePrompts) for data in nodes)
    return count_prompts(cfg) if has_files else None


def lengths_follow_prompts(cfg: Settings, model: PretrainedConfig) -> bool:
    """Returns whether an automatic length limit must be lowered to fit the model's context.

    The lowered limit then depends on the longest prompt.
    """
    names = ("max_prompt_tokens", "max_response_tokens")
    context = longest_sequence(model)
    if context is None or set(names).isdisjoint(automatic_sizes(cfg)):
        return False
    return context < sum(int(cfg.datamodule[name]) for name in names)


def measure_data(
    cfg: Settings,
    given: Given = SETTINGS_ONLY,
    with_environment: bool = False,
    with_benchmarks: bool = False,
) -> DataSize:
    """Counts the training prompts that are within the length limit, and measures the longest.

    Validation prompts count for the longest too. If the training data is lazy or has more than
    `MAX_MEASURED` prompts, all of its prompts are counted and none is measured.

    Args:
        with_environment: whether to count the tokens of tool descriptions and observations. This
            builds the environment, and calls its `reset` for each prompt.
        with_benchmarks: whether to load the questions of `eval=`, which training leaves out.
    """
    tokenizer = build_tokenizer(cfg, given)
    limit = cfg.datamodule.max_prompt_tokens
    source = build_source(cfg, given)
    with without_data_log():
        benchmarks = benchmark_questions(cfg) if with_benchmarks else {}
    drop_overlap = partial(
        remaining_prompts, cfg, source, {**benchmarks, **given.benchmarks}, given=given
    )
    environment = None
    if with_environment and not is_agent_node(cfg.get("environment")):
        stop_ids = eos_token_ids(cfg.model.path, tokenizer)
        environment = build_environment(cfg, given, [source], tokenizer, stop_ids)
    try:
        return measure_prompts(source, tokenizer, limit, drop_overlap)
    finally:
        if environment is not None and given.environment is None:
            environment.close()


def count_prompts(cfg: Settings) -> DataSize:
    """Counts the training prompts and the validation prompts."""
    source = build_source(cfg)
    with without_data_log():
        return DataSize(len(source.load("train")), len(source.load("val")))


def resolve_sizes(
    cfg: Settings,
    model: PretrainedConfig,
    size: DataSize | None,
    resumed: Mapping[str, Any] | None = None,
    given: Given = SETTINGS_ONLY,
) -> None:
    """Replaces `${at_most:...}` and `${passes:...}` with sizes that fit, and logs changes.

    Args:
        size: the size of the data, or None if it is unknown.
        resumed: the configuration in the checkpoint. A resumed run keeps its sizes.
    """
    names = automatic_sizes(cfg)
    values = {name: int(cfg.datamodule[name]) for name in names}
    before = (resumed or {}).get("datamodule") or {}
    if before and all(before.get(name) for name in names):
        values = {name: before[name] for name in names}
    elif not is_supervised(cfg):
        sizes = Sizes(*(cfg.datamodule[name] for name in Sizes._fields))
        group = cfg.datamodule.responses_per_prompt
        steps = allocation_steps(find_sampler(cfg, given), cfg.datamodule.get("refresh_every"))
        sizes = fit_sizes(sizes, names, group, longest_sequence(model), size, steps)
        values |= {name: value for name, value in sizes._asdict().items() if name in names}
    changed = {name: x for name, x in values.items() if x != cfg.datamodule[name]}
    for name, value in values.items():
        cfg.sizes[name] = value
    if passes := automatic_passes(cfg):
        is_default = written_passes(cfg.limits) is None
        limit = None
        limits = (resumed or {}).get("limits") or {}
        # A resume that leaves out the run's only limit, such as `max_seconds`, gets the default.
        counts_responses = limits.get("max_responses") or limits.get("max_own_responses")
        has_lost_limit = any(limits.values()) and not counts_responses
        if limits and is_default and not has_lost_limit:
            limit = limits.get("max_responses")
            if own_limit := limits.get("max_own_responses"):
                cfg.limits.max_own_responses = own_limit
        elif size is not None:
            limit = passes * size.prompts * cfg.datamodule.responses_per_prompt
            changed["limits.max_responses"] = limit
        node = cfg.sizes if is_default else cfg.limits
        node.max_responses = limit
    if changed and is_first():
        texts = (f"{name}={value}" for name, value in changed.items())
        log.info(f"Set automatically for this dataset and model: {', '.join(texts)}.")


def limit_own_responses(cfg: Settings, resumed: Mapping[str, Any] | None = None) -> None:
    """Exempts the extra responses that an algorithm adds from the default response limit.

    An automatic `limits.max_responses` is turned into `limits.max_own_responses`.

    The latter does not count responses that `extend_rollouts` adds. So an algorithm with that hook
    runs as many rollout steps as one without.

    Args:
        resumed: the configuration in the checkpoint. A run that already had this `max_responses`
            keeps it.
    """
    limit = cfg.limits.max_responses
    before = (resumed or {}).get("limits") or {}
    if limit is None or limit == before.get("max_responses"):
        return
    own_limit = cfg.limits.get("max_own_responses") or limit
    cfg.limits = {**cfg.limits, "max_responses": None, "max_own_responses": own_limit}
    if is_first():
        log.info(
            f"The algorithm adds responses, so limits.max_own_responses={own_limit} is used "
            "instead of limits.max_responses."
        )


def find_sampler(cfg: Settings, given: Given) -> object:
    """Returns the user's sampler object, or else the class that the settings name, or None."""
    if given.sampler is not None or not cfg.get("sampler"):
        return given.sampler
    target = target_of(cfg.sampler)
    # If the user passed a sampler object, the `_target_` is a wrapper from
    # `rlzoo.records.local.node`, which holds the object in `instance`.
    return getattr(target, "instance", target)


def resolve_num_validated(cfg: Settings, resumed: Mapping[str, Any] | None = None) -> None:
    """Sets the number of validation prompts (`${num_validated:...}`) of each data set.

    Args:
        resumed: the configuration in the checkpoint. A resumed run keeps its number even if its
            limit is raised, because all validations of a run must use the same prompts.
    """
    before = data_nodes(Settings({"data": resumed.get("data") or {}})) if resumed else {}
    for name, data in data_nodes(cfg).items():
        resolve_validated(data, before.get(name) or {}, "" if name is None else f" of {name}")


def resolve_validated(data: Settings, before: Mapping[Any, Any], label: str) -> None:
    """Resolves `${num_validated:...}` for one data set.

    `before` has its settings before a resume.
    """
    for key, default in placeholder_arguments(data, "num_validated").items():
        value = before.get(key, data[key])
        data[key] = value
        # Log that the validation set was reduced, but only for generated questions (`num_val`). For
        # data files (`val_prompts`), `FilePrompts` logs the reduction if the file has more prompts
        # than the new limit.
        if key == "num_val" and value < int(default) and is_first():
            reason = f"because the run is short. Set data.{key}={default} to use all of them."
            log.info(
                f"Validation uses {value} questions{label} instead of {default},"
                f" {'as before the resume.' if key in before else reason}"
            )
