"""Completes the configuration of a run. Nothing changes it afterwards: it is read-only."""

import copy
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from rlzoo.assembly.precision import resolve_precision
from rlzoo.assembly.sizes import automatic_passes, count_prompts, measure_data, resolve_sizes
from rlzoo.assembly.templates import choose_template
from rlzoo.cluster.processes import is_first
from rlzoo.config.names import to_container
from rlzoo.config.placeholders import NUM_VALIDATED, automatic_sizes
from rlzoo.config.released_sizes import keep_released_sizes
from rlzoo.config.signatures import is_kind, target_of
from rlzoo.config.source_nodes import data_nodes
from rlzoo.config.subclasses import restore_omitted_settings
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.sizes import DataSize
from rlzoo.data.templates import PromptSource, has_answers
from rlzoo.launch.resume import check_resume, saved_record
from rlzoo.memory.forecast import Forecast, resolve_auto
from rlzoo.models.loading import load_config
from rlzoo.models.trained_template import NO_TEXTS

log = logging.getLogger(__name__)


def resolve(
    cfg: DictConfig, checkpoint: Path | None = None, state: dict[str, Any] | None = None
) -> Forecast:
    """Replaces the settings that depend on the model, the data and the machine by their values, and
    makes the configuration read-only.

    Args:
        cfg: as `check_settings` leaves it.
        checkpoint, state: that the run resumes. Values that nobody sets are those of its run.

    Returns:
        The memory that the run needs.

    Raises:
        UserError: the run does not fit into memory, or cannot be resumed with these settings.
    """
    record = checkpoint and state and saved_record(checkpoint, state)
    resumed = record["config"] if record else None
    if resumed:
        keep_released_sizes(cfg, resumed)
        if "min_val_prompts" in cfg.data and "min_val_prompts" not in (resumed.get("data") or {}):
            cfg.data.min_val_prompts = 0  # of a version without this setting
    choose_template(cfg, resumed)
    if resumed and cfg.resume == "exact":
        restore_omitted_settings(cfg, resumed["algo"])
    resolve_precision(cfg, resumed)
    forecast = resolve_auto(cfg, resolve_data_sizes(cfg, resumed))
    if resumed and cfg.algo.get("old_logprobs") == "auto":  # the default of later versions
        cfg.algo.old_logprobs = resumed["algo"].get("old_logprobs", "auto")
    if checkpoint and state:
        check_resume(cfg, checkpoint, state, exact=cfg.resume == "exact")
    resolve_num_validated(cfg, resumed)
    freeze(cfg)
    return forecast


def freeze(cfg: DictConfig) -> None:
    """Makes a configuration read-only, with values in place of references: Hydra would write into
    the nodes that another one refers to."""
    OmegaConf.resolve(cfg)
    OmegaConf.set_readonly(cfg, True)


def resolve_data_sizes(cfg: DictConfig, resumed: Mapping[str, Any] | None) -> DataSize | None:
    """Resolves sizes that nobody has set; returns what is known of the data."""
    samples = "responses_per_step" in cfg.datamodule
    if not samples or not (automatic_sizes(cfg) or automatic_passes(cfg)):
        is_read = (is_kind(target_of(data), FilePrompts) for data in data_nodes(cfg).values())
        return count_prompts(cfg) if samples and any(is_read) else None  # others are generated
    size = measure_data(cfg)
    resolve_sizes(cfg, load_config(cfg.model.path, cfg.model.trust_remote_code), size, resumed)
    return size


def final_config(cfg: DictConfig, source: PromptSource) -> DictConfig:
    """The configuration for `config.yaml`: a template with `only_with_answer` becomes what the
    data's prompts have got, for `rlzoo ask` and for runs that start from this policy."""
    final = copy.deepcopy(cfg)
    OmegaConf.set_readonly(final, False)
    template = final.data.get("template")
    if not template or not template.get("only_with_answer"):
        return final
    template.only_with_answer = False
    if not has_answers(source.load("val")):
        template.update(NO_TEXTS)
    return final


def resolve_num_validated(cfg: DictConfig, resumed: Mapping[str, Any] | None = None) -> None:
    """Replaces `${num_validated:...}` by its value, and logs it if it is not the usual one.

    Args:
        resumed: the configuration in the checkpoint that the run resumes. Its value stays, also if
            the limit is raised, since all validations of a run must use the same prompts.
    """
    before = data_nodes(OmegaConf.create({"data": resumed.get("data") or {}})) if resumed else {}
    for name, data in data_nodes(cfg).items():
        resolve_validated(data, before.get(name) or {}, "" if name is None else f" of {name}")


def resolve_validated(data: DictConfig, before: Mapping[Any, Any], label: str) -> None:
    """`resolve_num_validated` for one data set, which had the settings `before`."""
    for key, text in to_container(data, resolve=False).items():
        if (default := NUM_VALIDATED.fullmatch(str(text))) is None:
            continue
        data[key] = value = before.get(key, data[key])
        # Only some files have more than `val_prompts`; FilePrompts logs it then.
        if key == "num_val" and value < int(default[1]) and is_first():
            reason = f"because the run is short. Set data.{key}={default[1]} for all."
            log.info(
                f"Validation uses {value} questions{label} instead of {default[1]},"
                f" {'as before the resume.' if key in before else reason}"
            )
