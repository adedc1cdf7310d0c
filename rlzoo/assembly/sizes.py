"""Resolves the sizes of a configuration that follow the data and the model (`rlzoo.data.sizes`).

conf/model/hf.yaml has `${at_most:1024}`: 1024, or less if the data has fewer prompts or the model a
shorter context. `${passes:3}` ends a run without any limit after three passes over the data.
"""

import logging
from collections.abc import Mapping
from typing import Any

from hydra.utils import instantiate
from omegaconf import DictConfig
from transformers import PretrainedConfig

from rlzoo.cluster.processes import is_first
from rlzoo.config.placeholders import PASSES, automatic_sizes, raw_text
from rlzoo.data.log import without_data_log
from rlzoo.data.sizes import DataSize, Sizes, fit_sizes, measure_prompts
from rlzoo.models.loading import longest_sequence
from rlzoo.models.policy import load_tokenizer

log = logging.getLogger(__name__)


def measure_data(cfg: DictConfig) -> DataSize:
    """The number of training prompts that are not too long, and the longest one."""
    tokenizer = load_tokenizer(cfg.model.path, cfg.model.trust_remote_code, cfg.get("tokenizer"))
    limit = cfg.datamodule.max_prompt_tokens
    drop_overlap = cfg.datamodule.on_overlap == "drop"
    return measure_prompts(instantiate(cfg.data), tokenizer, limit, drop_overlap)


def count_prompts(cfg: DictConfig) -> DataSize:
    """The numbers of prompts for training and validation."""
    source = instantiate(cfg.data)
    with without_data_log():
        return DataSize(len(source.load("train")), len(source.load("val")))


def resolve_sizes(
    cfg: DictConfig,
    model: PretrainedConfig,
    size: DataSize | None,
    resumed: Mapping[str, Any] | None = None,
) -> None:
    """Replaces `${at_most:...}` and `${passes:...}` by values that fit, and logs those that differ.

    Args:
        size: of the data; None if it is unknown.
        resumed: the configuration in the checkpoint that the run resumes, whose values stay.
    """
    names = automatic_sizes(cfg)
    values = {name: int(cfg.datamodule[name]) for name in names}
    if resumed:
        before = resumed.get("datamodule") or {}
        values |= {name: before[name] for name in names if name in before}
    elif "responses_per_step" in cfg.datamodule:
        sizes = Sizes(*(cfg.datamodule[name] for name in Sizes._fields))
        group = cfg.datamodule.responses_per_prompt
        sizes = fit_sizes(sizes, names, group, longest_sequence(model), size)
        values |= {name: value for name, value in sizes._asdict().items() if name in names}
    changed = {name: x for name, x in values.items() if x != cfg.datamodule[name]}
    for name, value in values.items():
        cfg.sizes[name] = value
    if passes := automatic_passes(cfg):
        limit = (resumed.get("limits") or {}).get("max_responses") if resumed else None
        if not resumed and size is not None:
            limit = passes * size.prompts * cfg.datamodule.responses_per_prompt
            changed["limits.max_responses"] = limit
        cfg.sizes.max_responses = limit
    if changed and is_first():
        texts = (f"{name}={value}" for name, value in changed.items())
        log.info(f"Set to fit the data and the model: {', '.join(texts)}.")


def automatic_passes(cfg: DictConfig) -> int:
    """Passes over the data after which a run ends; 0 if it has a limit, or is to have none."""
    passes = PASSES.fullmatch(raw_text(cfg.get("sizes"), "max_responses"))
    is_default = raw_text(cfg.limits, "max_responses") == "${sizes.max_responses}"
    has_limit = any(cfg.limits.values())
    has_epochs = (cfg.trainer.get("max_epochs") or -1) >= 0
    if passes is None or not is_default or has_limit or has_epochs or cfg.get("replay"):
        return 0
    return int(passes[1])
