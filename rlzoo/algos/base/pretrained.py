"""Saves a trained policy, tokenizer and prompt template as a Hugging Face directory."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from lightning.pytorch.utilities import rank_zero_only
from torch import nn
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from rlzoo.data.mixture import TemplateBySource
from rlzoo.data.templates import PromptTemplate, has_answers
from rlzoo.errors import UserError, one_line
from rlzoo.models.lora.adapters import PolicyWeights
from rlzoo.models.origin import ORIGIN, Origin, read_files, tokenizer_files, trained_tokenizer
from rlzoo.models.paths import model_directory
from rlzoo.models.saving import save_policy
from rlzoo.models.source import PolicySource
from rlzoo.models.tokenizer import editable_settings, load_tokenizer
from rlzoo.models.trained_template import NO_TEXTS, SOURCES, trained_template
from rlzoo.utils.ranks import all_gather, world
from rlzoo.utils.signatures import call_signature

if TYPE_CHECKING:
    from rlzoo.algos.base.module import PolicyModule


def policy_origin(source: PolicySource, data: Any) -> Origin:
    """Returns the details of a training run that are needed to save its policy later.

    These include the base model, the tokenizer and the prompt template.

    Args:
        data: the run's data module, after its `setup`.
    """
    origin: Origin = {"model": source.name, "tokenizer": None, "template": applied_template(data)}
    origin["max_response_tokens"] = getattr(data, "max_response_tokens", None)
    if source.reads_images:
        origin["images"] = True
    if source.path is not None and source.path != source.name:
        origin["model_files"] = read_files(Path(source.path))
    tokenizer = getattr(data, "tokenizer", None)
    if isinstance(tokenizer, PreTrainedTokenizerBase):
        origin["end_ids"] = sorted({tokenizer.eos_token_id, *getattr(data, "end_token_ids", ())})
        if not source.path or tokenizer.name_or_path != model_directory(source.path):
            origin["tokenizer"] = tokenizer.name_or_path or None
            origin["tokenizer_files"] = tokenizer_files(tokenizer)
        elif is_changed(tokenizer, source.path, source.options.get("trust_remote_code", False)):
            origin["tokenizer_files"] = tokenizer_files(tokenizer)
    if (params := getattr(data, "params", None)) is not None:
        origin["stop"] = [] if params.stop is None else list(params.stop.strings)
    return origin


def is_changed(tokenizer: PreTrainedTokenizerBase, path: str, trust_remote_code: bool) -> bool:
    """Returns whether a model's tokenizer has other tokens or another template than its files."""
    stored: list[object] | None = getattr(tokenizer, "loaded_settings", None)
    if stored is None:
        # The user's program has loaded this tokenizer without `load_tokenizer`.
        try:
            stored = editable_settings(load_tokenizer(path, trust_remote_code))
        except UserError:
            return True
    return editable_settings(tokenizer) != stored


def applied_template(data: Any) -> dict[str, Any] | None:
    """Returns the settings of a data module's prompt template, or None if it has none."""
    template = getattr(getattr(data, "source", None), "template", None)
    if not isinstance(template, PromptTemplate):
        return None
    settings = template_arguments(template) | {"only_with_answer": False}
    if isinstance(template, TemplateBySource):
        settings[SOURCES] = {name: template_arguments(x) for name, x in template.templates.items()}
    if template.only_with_answer and not trains_with_answers(data):
        settings |= NO_TEXTS
    return settings


def trains_with_answers(data: Any) -> bool:
    if hasattr(data, "train_prompts"):
        return has_answers(data.train_prompts)
    # A supervised corpus of token ids has no questions, so the validation split counts too.
    return has_answers(data.source.load("val")) or has_answers(data.sample_prompts())


def template_arguments(template: PromptTemplate) -> dict[str, Any]:
    return {name: getattr(template, name) for name in call_signature(PromptTemplate).parameters}


def policy_template(algo: PolicyModule) -> dict[str, Any] | None:
    """Returns the prompt template from the policy's latest training run.

    Falls back on the template that was saved with the model.
    """
    source = algo.policy_source
    template = algo.policy_origin.get("template")
    return template or trained_template(source.options.get("init_from"), source.path)


def carry_origin_in_state_dict(algo: nn.Module) -> None:
    """Registers hooks that save and load `algo.policy_origin` in the state_dict's metadata.

    Under ddp_spawn, the state_dict is all that the main process gets back from a fit.
    """
    algo.register_state_dict_post_hook(write_origin)
    algo.register_load_state_dict_pre_hook(read_origin)


def write_origin(algo: PolicyModule, state: Any, prefix: str, metadata: dict[str, Any]) -> None:
    metadata[ORIGIN] = algo.policy_origin


def read_origin(
    algo: PolicyModule, state: Any, prefix: str, metadata: dict[str, Any], *_: Any
) -> None:
    algo.policy_origin = metadata.get(ORIGIN) or algo.policy_origin


def write_policy(
    algo: PolicyModule,
    folder: Path,
    tokenizer: PreTrainedTokenizerBase,
    adapter_folder: Path | None = None,
) -> Exception | None:
    """Calls `try_to_save` for an algorithm."""
    policy = algo.policy if algo.is_built else algo.policy_source.initial_model()
    origin = algo.policy_origin | {"template": policy_template(algo)}
    return try_to_save(policy, algo.device, origin, folder, tokenizer, adapter_folder)


def try_to_save(
    policy: PreTrainedModel,
    device: torch.device,
    origin: Origin,
    folder: Path,
    tokenizer: PreTrainedTokenizerBase,
    adapter_folder: Path | None = None,
) -> Exception | None:
    """Gathers a policy's weights, and writes them on rank 0. All ranks must call it.

    Returns:
        The exception if writing failed, or None. It is not raised, since it occurs on one rank
        only.
    """
    weights = PolicyWeights.of(policy, device)
    try:
        save_policy(policy, tokenizer, folder, weights, origin, adapter_folder, is_first_process())
    except Exception as error:
        return error
    return None


def save_algorithm(
    algo: PolicyModule, folder: Path, tokenizer: PreTrainedTokenizerBase | None
) -> None:
    """Implements `PolicyModule.save_pretrained`."""
    refuse_file(folder, "save_pretrained")
    source = algo.policy_source
    data = getattr(algo._trainer, "datamodule", None)
    tokenizer = tokenizer or getattr(data, "tokenizer", None)
    if tokenizer is None:
        path = source.find_path()
        tokenizer = trained_tokenizer(algo.policy_origin, path, source.options["trust_remote_code"])
    raise_on_all_ranks(write_policy(algo, folder, tokenizer), folder)


def save_plain_policy(source: PolicySource, data: Any, folder: Path) -> None:
    """Implements `RolloutDataModule.save_policy`, for a policy that the user's own code trains."""
    refuse_file(folder, "save_policy")
    policy = source.initial_model()
    origin = policy_origin(source, data)
    origin["template"] = origin["template"] or trained_template(source.path)
    device = policy.device if data.trainer is None else data.trainer.lightning_module.device
    raise_on_all_ranks(try_to_save(policy, device, origin, folder, data.tokenizer), folder)


def refuse_file(folder: Path, method: str) -> None:
    if folder.is_file():
        raise UserError(f"{method}() needs a directory, but {folder} is a file.")


def raise_on_all_ranks(error: Exception | None, folder: Path) -> None:
    # This exchange also makes all ranks wait until rank 0 has written the files.
    message = all_gather(error and one_line(error))[0]
    if error is not None:
        raise error
    if message is not None:
        raise UserError(f"Rank 0 could not write {folder}: {message}")


def is_first_process() -> bool:
    """Returns whether this is rank 0, judging by environment variables before a fit starts."""
    rank, size = world()
    if size == 1:
        rank = vars(rank_zero_only)["rank"]
    return rank == 0
