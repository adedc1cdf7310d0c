"""Relates a language model to the multimodal model in which it is nested.

For some families, such as Qwen3.5, `AutoModelForCausalLM` loads only the language model, as a class
of its own. Its config and the names of its modules then differ from those of the published model.
"""

import copy
from collections.abc import Callable, Collection
from typing import cast

import torch
from torch.distributed.fsdp import FSDPModule
from transformers import PretrainedConfig, PreTrainedModel
from transformers.models.auto.modeling_auto import MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING

from rlzoo.models.draft_heads import is_draft_weight
from rlzoo.models.gather import without_partitioning
from rlzoo.models.weight_layout import match_names


def is_nested_in(part: PretrainedConfig, whole: PretrainedConfig) -> bool:
    """Returns whether a config is of the kind that another one has as its `text_config`."""
    is_other = part.model_type != whole.model_type
    return is_other and type(getattr(whole, "text_config", None)) is type(part)


def model_class(model: PreTrainedModel) -> type[PreTrainedModel]:
    """Returns a model's original class, even if FSDP has replaced it with a subclass."""
    classes = [x for x in type(model).__mro__ if issubclass(x, PreTrainedModel)]
    return next(x for x in classes if not issubclass(x, FSDPModule))


def meta_model(kind: type[PreTrainedModel], config: PretrainedConfig) -> PreTrainedModel:
    """Builds a model on the meta device. It needs no other rank, even under ZeRO-3."""
    with without_partitioning(), torch.random.fork_rng(devices=[]), torch.device("meta"):
        model: PreTrainedModel = kind._from_config(copy.deepcopy(config))
    return model


def without_fsdp(model: PreTrainedModel) -> PreTrainedModel:
    """Returns a twin on the meta device for a model that FSDP shards, or else the model itself.

    transformers finds the conversions of weights by a module's class, which FSDP replaces.
    """
    if not any(isinstance(module, FSDPModule) for module in model.modules()):
        return model
    twin = meta_model(model_class(model), model.config)
    vars(twin)["_weight_conversions"] = vars(model).get("_weight_conversions")
    return twin


def whole_class(config: PretrainedConfig) -> type[PreTrainedModel]:
    """Returns the class of the multimodal model that a nested config describes."""
    return cast(type[PreTrainedModel], MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING[type(config)])


def whole_model(config: PretrainedConfig) -> PreTrainedModel:
    """Builds the multimodal model that a nested config describes, on the meta device."""
    return meta_model(whole_class(config), config)


def other_parts(
    model: PreTrainedModel, config: PretrainedConfig, unread: Collection[str]
) -> set[str]:
    """Selects the tensors of a draft head, and those of the towers around a nested language model.

    Args:
        config: the config of the files from which `model` is loaded.
        unread: the names of the tensors in these files that `model` does not load.
    """
    names = {name for name in unread if is_draft_weight(name, config)}
    if unread and is_nested_in(model.config, config):
        names |= {*unread} - match_names(whole_model(config), unread).unread.keys()
    return names


def module_renaming(part: PreTrainedModel, whole: PreTrainedModel) -> Callable[[str], str]:
    """Returns a function that maps a name in a language model's backbone to its name in `whole`."""
    old, new = (embedding_name(model).rpartition(".")[0] + "." for model in (part, whole))
    return lambda name: new + name.removeprefix(old) if name.startswith(old) else name


def embedding_name(model: PreTrainedModel) -> str:
    """Returns the name of a model's token embedding."""
    embedding = model.get_input_embeddings()
    name: str = next(name for name, module in model.named_modules() if module is embedding)
    return name
