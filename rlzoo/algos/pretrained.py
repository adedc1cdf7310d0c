"""An algorithm's policy as a Hugging Face directory, with its tokenizer and prompt template."""

import inspect
from pathlib import Path
from typing import Any

from lightning.pytorch.utilities import rank_zero_only
from torch import nn
from transformers import PreTrainedTokenizerBase

from rlzoo.data.mixture import TemplateBySource
from rlzoo.data.templates import PromptTemplate, has_answers
from rlzoo.errors import UserError, one_line
from rlzoo.models.lora import merged_weights
from rlzoo.models.paths import model_directory
from rlzoo.models.saving import ORIGIN, gather_and_save, recorded_tokenizer, write_template
from rlzoo.models.source import PolicySource
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.models.trained_template import NO_TEXTS, SOURCES, trained_template
from rlzoo.ranks import all_gather, world


def policy_origin(source: PolicySource, data: Any) -> dict[str, Any]:
    """What a checkpoint records for an export: model, tokenizer and prompt template, where known.

    Args:
        data: the data module of the training, which is set up.
    """
    tokenizer = getattr(getattr(data, "tokenizer", None), "name_or_path", None)
    is_own = not tokenizer or (source.path and tokenizer == model_directory(source.path))
    return {
        "model": source.name,
        "tokenizer": None if is_own else tokenizer,
        "template": applied_template(data),
    }


def applied_template(data: Any) -> dict[str, Any] | None:
    """The arguments of the template that a data module's prompts have got; None without one."""
    template = getattr(getattr(data, "source", None), "template", None)
    if not isinstance(template, PromptTemplate):
        return None
    settings = template_arguments(template) | {"only_with_answer": False}
    if isinstance(template, TemplateBySource):
        settings[SOURCES] = {name: template_arguments(x) for name, x in template.templates.items()}
    if template.only_with_answer:
        prompts = data.train_prompts if hasattr(data, "train_prompts") else data.source.load("val")
        if not has_answers(prompts):
            settings |= NO_TEXTS
    return settings


def template_arguments(template: PromptTemplate) -> dict[str, Any]:
    return {name: getattr(template, name) for name in inspect.signature(PromptTemplate).parameters}


def policy_template(algo: Any) -> dict[str, Any] | None:
    """The template of an algorithm's last training, or else the one that its model came with."""
    source: PolicySource = algo.policy_source
    template: dict[str, Any] | None = algo.policy_origin.get("template")
    return template or trained_template(source.options.get("init_from"), source.path)


def carry_origin_in_state_dict(algo: nn.Module) -> None:
    """Puts `algo.policy_origin` into the metadata of its state_dict, and reads it from there.

    The state_dict is all that the main process of ddp_spawn gets back from a fit.
    """
    algo.register_state_dict_post_hook(write_origin)
    algo.register_load_state_dict_pre_hook(read_origin)


def write_origin(algo: Any, state: Any, prefix: str, metadata: dict[str, Any]) -> None:
    metadata[ORIGIN] = algo.policy_origin


def read_origin(algo: Any, state: Any, prefix: str, metadata: dict[str, Any], *_: Any) -> None:
    algo.policy_origin = metadata.get(ORIGIN) or algo.policy_origin


def save_algorithm(algo: Any, folder: Path, tokenizer: PreTrainedTokenizerBase | None) -> None:
    """`PolicyModule.save_pretrained`."""
    if folder.is_file():
        raise UserError(f"save_pretrained got the file {folder}. Name a directory.")
    source: PolicySource = algo.policy_source
    data = getattr(algo._trainer, "datamodule", None)
    origin = algo.policy_origin
    tokenizer = tokenizer or getattr(data, "tokenizer", None)
    if tokenizer is None:
        path = source.find_path()
        trust_remote_code = source.options["trust_remote_code"]
        tokenizer = load_tokenizer(path, trust_remote_code, recorded_tokenizer(origin))
    policy = algo.policy if algo.is_built else source.initial_model()
    weights = algo.named_weights() if algo.is_built else merged_weights(policy)
    writes = is_first_process()
    error = gather_and_save(policy, weights, tokenizer, folder, folder / "adapter", writes)
    if writes and error is None:
        write_template(folder, policy_template(algo))
    message = all_gather(error and one_line(error))[0]  # all ranks wait for the files
    if error is not None:
        raise error
    if message is not None:
        raise UserError(f"Rank 0 could not write {folder}: {message}")


def is_first_process() -> bool:
    """Whether this is rank 0; before a fit, only the launcher's environment tells."""
    rank, size = world()
    if size == 1:
        rank = vars(rank_zero_only)["rank"]
    return rank == 0
