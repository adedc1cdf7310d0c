"""Tells the user what happens to an adapter, and reports the ways in which one can get lost."""

import logging
from collections.abc import Mapping
from typing import Any

from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models.adapter_paths import find_adapter
from rlzoo.models.images import takes_images
from rlzoo.models.lora.adapters import lora_layers, lora_of
from rlzoo.models.lora.continuing import is_continued
from rlzoo.models.lora.from_peft import has_trained_adapters
from rlzoo.models.lora.stored_adapter import ADAPTER
from rlzoo.utils.cluster import is_first

log = logging.getLogger(__name__)


def announce_adapter(path: str, lora: Mapping[str, Any] | None) -> None:
    """Logs which weights train, if a model is an adapter."""
    adapter = find_adapter(path)
    if adapter is None or not is_first():
        return
    if is_continued(lora):
        log.info(
            f"Continuing to train the LoRA layers of the adapter {adapter.name}. Its base model,"
            f" {adapter.base}, stays frozen, along with any other weights in the adapter."
        )
    else:
        trained = "all weights" if lora is None else "a new LoRA adapter on the frozen result"
        log.info(
            f"Merging the adapter {adapter.name} into its base model, {adapter.base}, and training"
            f" {trained}. To keep training the adapter itself, set model.lora.continue=true."
        )


def warn_of_missing_tokenizer(model: PreTrainedModel, function: str) -> None:
    """Warns that a loaded peft model gets its base model's tokenizer, if its adapter is trained.

    Args:
        function: the function or class that takes `tokenizer=`.
    """
    # The base model's tokenizer is the right one for an adapter that rlzoo has added.
    is_foreign = lora_of(model) is None and ADAPTER in getattr(model, "peft_config", ())
    if is_foreign and is_first() and has_trained_adapters(model):
        log.warning(
            "A loaded peft model doesn't know its adapter's folder, so rlzoo uses the base model's"
            " tokenizer and chat template. If the adapter was saved with its own, pass that folder"
            f" as the model, or use {function}(tokenizer=FOLDER)."
        )


def check_adapter_was_loaded(model: PreTrainedModel) -> None:
    """Raises a UserError if peft has skipped all weights of an adapter that it loaded from files.

    That happens in a multimodal family, if the files have the names of another of its classes.
    """
    config = model.config
    has_other_class = takes_images(config) or config.base_config_key == "text_config"
    was_loaded = model.peft_config[ADAPTER].inference_mode
    if has_other_class and was_loaded and lora_layers(model) and not has_trained_adapters(model):
        raise UserError(
            "The peft model's adapter has no effect, since all its B matrices are zero. peft skips"
            f" weights whose names were saved for another class than {type(model).__name__}."
            " Pass the adapter's folder as the model, so that rlzoo translates the names."
        )
