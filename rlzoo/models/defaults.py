"""Default learning rates and sizes that depend on the model. This module avoids slow imports.

A model may declare its own defaults under the key `rlzoo_defaults` of its config.json. Every way of
saving the model preserves that key.
"""

import json
import os
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rlzoo.errors import UserError
from rlzoo.models.paths import local_folder, training_settings
from rlzoo.utils.values import LearningRate

# The key of config.json under which a model declares its defaults.
DECLARED = "rlzoo_defaults"
# The default learning rate for full fine-tuning. Published papers use it for models with 1.5B to 7B
# parameters.
FULL_LR = 1e-6
# LoRA adapters need about ten times the learning rate of full training.
LORA_LR = 1e-5
# Models with fewer parameters than this can get `lr=auto` by default; see `default_lr`.
AUTO_LR_BELOW = 1_000_000_000


class ModelDefaults(NamedTuple):
    """Default values of the settings that depend on the model.

    The learning rates and sizes are the papers' values for models with 1.5B to 7B parameters.
    conf/model/hf.yaml explains all fields and names the sources.
    """

    # This is only a starting point: `default_lr` chooses the learning rate that a run uses.
    lr: float = FULL_LR
    critic_lr: float = 1e-5
    prompts_per_epoch: int = 1024
    responses_per_step: int = 1024
    max_prompt_tokens: int = 1024
    max_response_tokens: int = 3072
    max_solution_tokens: int = 3072
    on_too_long: Literal["error", "drop"] = "drop"
    max_responses: int | None = None
    val_every: int | Literal["auto"] = "auto"
    checkpoint_every: int | None = None


def default_lr(
    num_parameters: int | None, has_lora: bool, declared: LearningRate | None
) -> LearningRate:
    """Returns the learning rate for a run in which the user has not set one.

    Args:
        num_parameters: the size of the model without adapters. With None, the result is always a
            number, never "auto".
        declared: the model's own default rate, if any: from its config.json, or RATE of `lr:
            ${default_lr:RATE}` in the settings.
    """
    published = LORA_LR if has_lora else FULL_LR
    if num_parameters is None:
        return published if declared is None or declared == "auto" else declared
    if num_parameters < AUTO_LR_BELOW and (has_lora or declared is None):
        return "auto"
    return published if declared is None else declared


def model_defaults(path: str | os.PathLike[str] | None) -> ModelDefaults:
    """Returns the default settings for the model at `path`; None means an unknown model."""
    return ModelDefaults(**declared_defaults(path))


def declared_defaults(path: str | os.PathLike[str] | None) -> dict[str, Any]:
    """Returns the default settings that a model's config.json declares.

    If it declares none, those of the model that it was trained from are returned.

    Raises:
        UserError: config.json declares a key that is not a field of `ModelDefaults`.
    """
    folder = local_folder(path) if path else None
    visited = set()
    while folder is not None and folder not in visited:
        visited.add(folder)
        if declared := read_declared(folder / "config.json"):
            return declared
        folder = base_folder(folder)
    return {}


def defaults_of_config(config: Any) -> dict[str, Any]:
    """Returns the default settings that a loaded model declares in its config or directory."""
    return getattr(config, DECLARED, None) or declared_defaults(config.name_or_path)


def read_declared(file: Path) -> dict[str, Any]:
    try:
        declared = json.loads(file.read_bytes()).get(DECLARED) or {}
    except OSError, ValueError, AttributeError:
        # An unreadable config.json is ignored here, because loading the model reports it later.
        return {}
    if not isinstance(declared, dict) or not declared.keys() <= {*ModelDefaults._fields}:
        raise UserError(
            f"{file} has {DECLARED}={declared!r}. It must be a mapping with any of these keys:"
            f" {', '.join(ModelDefaults._fields)}."
        )
    return declared


def base_folder(folder: Path) -> Path | None:
    """Returns the directory of a trained policy's base model, or None if it is not local.

    A relative path is relative to the directory in which that run was started. This is usually a
    parent of the policy's folder, so all parents are tried.
    """
    model = training_settings(folder).get("model")
    path = model.get("path") if isinstance(model, dict) else None
    if not isinstance(path, str):
        return None
    folders = (local_folder(path, start) for start in (*folder.parents, Path()))
    return next(filter(None, folders), None)
