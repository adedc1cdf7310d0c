"""Writes a policy as a Hugging Face model directory."""

import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import yaml
from torch import Tensor
from transformers import (
    GenerationConfig,
    PretrainedConfig,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)

from rlzoo.errors import UserError, one_line, write_error
from rlzoo.models.checkpoints import match_permissions
from rlzoo.models.defaults import DECLARED, defaults_of_config
from rlzoo.models.gather import collect_on_cpu, not_finite
from rlzoo.models.loading import FROZEN
from rlzoo.models.lora import adapter_weights, write_adapter
from rlzoo.models.paths import SETTINGS
from rlzoo.models.transformers4 import add_old_names

ORIGIN = "policy_origin"  # key of a checkpoint: the policy's `model`, `tokenizer` and `template`


def gather_and_save(
    policy: PreTrainedModel,
    weights: Iterable[tuple[str, Tensor]],
    tokenizer: PreTrainedTokenizerBase,
    folder: Path,
    adapter_folder: Path,
    writes: bool,
) -> Exception | None:
    """Gathers a policy on all ranks, and writes it with its tokenizer and adapters on one.

    Args:
        weights: the full weights with merged adapters, gathered one at a time.
        adapter_folder: gets the adapters in peft's format, if there are any.
        writes: whether this rank writes.

    Returns:
        The error of writing. It is not raised, since the other ranks have none.
    """
    state = collect_on_cpu(weights, keep=writes)
    adapters = adapter_weights(policy, keep=writes)
    if not writes:
        return None
    try:
        save_policy(policy, tokenizer, folder, state)
        if adapters:
            write_adapter(policy, adapter_folder, adapters)
            match_permissions(adapter_folder, "adapter_config.json")
    except Exception as error:
        return error
    return None


def save_policy(
    policy: PreTrainedModel,
    tokenizer: PreTrainedTokenizerBase,
    folder: Path,
    state: dict[str, Tensor],
) -> None:
    """Writes a policy and its tokenizer with `save_pretrained`; removes a new folder if it fails.

    transformers refuses to write some generation configs that it reads, such as temperature=0.6
    with do_sample=false. The policy gets its model's file nevertheless.

    Args:
        state: the full weights on the CPU.

    Raises:
        UserError: a weight is NaN or infinite, or a file would exceed the allowed size.
        OSError: the disk is full.
    """
    broken = not_finite(state.items())
    if broken:
        raise UserError(
            f"The policy is not written to {folder}, because {broken} holds NaN or inf. Export an"
            " earlier checkpoint. Train with a lower lr or with model.dtype=float32."
        )
    declare_defaults(policy.config)
    is_new = not folder.exists()
    config: GenerationConfig | None = getattr(policy, "generation_config", None)
    refused = config if generation_fault(config) else None
    try:
        if refused is not None:
            policy.generation_config = GenerationConfig()
        policy.save_pretrained(folder, state_dict=state)
        if refused is not None:
            write_generation_config(refused, folder)
        tokenizer.save_pretrained(folder)
        add_old_names(folder, policy.config)
        match_permissions(folder, "config.json")
    except Exception as error:
        if is_new:  # `export` needs an empty directory
            shutil.rmtree(folder, ignore_errors=True)
        if (reason := write_error(error, folder)) is not None:
            raise reason from error
        raise
    finally:
        if refused is not None:
            policy.generation_config = refused


def declare_defaults(config: PretrainedConfig) -> None:
    """Puts the defaults that a model has from its base model into its own config."""
    if defaults := defaults_of_config(config):
        setattr(config, DECLARED, defaults)


def generation_fault(config: GenerationConfig | None) -> str | None:
    """The reason why transformers refuses to write a generation config; None if it writes it."""
    try:
        if config is not None:
            config.validate(strict=True)
    except ValueError as error:
        return one_line(error)
    return None


def write_generation_config(config: GenerationConfig, folder: Path) -> None:
    """Writes a generation config, also one that has a `generation_fault`."""
    config.to_json_file(folder / "generation_config.json", use_diff=True)


def recorded_tokenizer(origin: Mapping[str, Any]) -> str | None:
    """The tokenizer that a checkpoint's ORIGIN names; None if it is the model's own.

    Raises:
        UserError: its directory is gone, as that of a tokenizer in a program's memory is.
    """
    path: str | None = origin.get("tokenizer")
    if path is not None and Path(path).is_absolute() and not Path(path).exists():
        raise UserError(
            f"The policy was trained with another tokenizer than the model's, and {path} no longer"
            " has it. Pass it: save_pretrained(DIRECTORY, tokenizer=...), or give rlzoo export a"
            " --model with that tokenizer."
        )
    return path


def write_frozen(folder: Path, model: PreTrainedModel) -> None:
    """Writes the names of a model's frozen weights, if it has any, for `load_policy`."""
    names = [name for name, weight in model.named_parameters() if not weight.requires_grad]
    if names:
        (folder / FROZEN).write_text("\n".join(names) + "\n", encoding="utf-8")


def write_template(folder: Path, template: Mapping[str, Any] | None) -> None:
    """Writes the prompt template of a policy, if it is known, where a later training finds it."""
    if template is not None:
        settings = {"data": {"template": dict(template)}, "datamodule": {}}
        (folder / SETTINGS).write_text(yaml.safe_dump(settings), encoding="utf-8")
