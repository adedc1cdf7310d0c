"""Turns a base model into the model that a stored adapter describes.

A model class may lack parts that the adapter has trained: the text class of Qwen3.5 has no vision
tower. Those weights are merged when the policy is saved with its tower.
"""

from collections.abc import Callable, Iterable, Mapping

import torch
from torch import Tensor
from transformers import PretrainedConfig, PreTrainedModel

from rlzoo.models.adapter_paths import AdapterLocation
from rlzoo.models.lora.adapter_vocabulary import (
    adapted_vocabulary,
    change_vocabulary,
    with_tied_rows,
)
from rlzoo.models.lora.merged_rounding import round_in_place
from rlzoo.models.lora.merging import is_missing, merge_adapter
from rlzoo.models.lora.names import NameTranslator
from rlzoo.models.lora.stored_adapter import StoredAdapter, is_low_rank, module_name
from rlzoo.models.nesting import is_nested_in, whole_model
from rlzoo.models.weight_layout import match_names


def apply_adapter(
    model: PreTrainedModel, config: PretrainedConfig, location: AdapterLocation, is_continued: bool
) -> None:
    """Merges an adapter into its freshly loaded base model.

    Args:
        config: the config of the base model's files.
        is_continued: whether to leave out the `trainable_part`, which the run keeps training.
    """
    adapter = loaded_part(StoredAdapter.read(location), model, config)
    adapter = with_tied_rows(model, adapter)
    if vocabulary := adapted_vocabulary(model, adapter):
        change_vocabulary(model, vocabulary)
    if is_continued:
        continued = trainable_part(adapter, model).weights
        adapter = adapter.select(lambda name: name not in continued)
    merge_adapter(model, adapter)
    if model.dtype == torch.float32 and any(map(is_low_rank, adapter.weights)):
        round_in_place(model, torch.float32)


def loaded_part(
    adapter: StoredAdapter, model: PreTrainedModel, config: PretrainedConfig
) -> StoredAdapter:
    """Returns an adapter with the names of `model`, without any towers that the model lacks."""
    if is_nested_in(model.config, config):
        whole = whole_model(config)
        translate = NameTranslator(whole)
        is_in_tower = is_within(beside_language_model(whole))
        adapter = adapter.select(lambda name: not is_in_tower(translate(name)))
    return without_idle_layers(adapter.for_model(model), model)


def trainable_part(adapter: StoredAdapter, model: PreTrainedModel) -> StoredAdapter:
    """Returns the LoRA layers that rlzoo can train, which are those in the decoder's blocks."""
    modules = model.named_modules()
    head = model.get_output_embeddings()
    tables = [name for name, x in modules if x is head or isinstance(x, torch.nn.Embedding)]
    is_frozen = is_within([*tables, *beside_language_model(model)])
    return adapter.select(lambda name: is_low_rank(name) and not is_frozen(name))


def beside_language_model(model: PreTrainedModel) -> list[str]:
    """Returns the names of the modules outside the decoder and the head, such as the towers."""
    language_model = {*model.get_decoder().modules(), model.get_output_embeddings()}
    return [name for name, x in model.named_modules() if language_model.isdisjoint(x.modules())]


def without_idle_layers(adapter: StoredAdapter, model: PreTrainedModel) -> StoredAdapter:
    """Drops the layers that have no effect (B = 0) and that the model lacks.

    Some versions of transformers have layers that never run, such as the key projections of Gemma 4
    in the layers that share their keys.
    """
    idle = {
        module_name(name)
        for name, weight in adapter.weights.items()
        if name.endswith(".lora_B.weight")
        and is_missing(model, module_name(name))
        and not weight.any()
    }
    return adapter.select(lambda name: module_name(name) not in idle)


def is_within(modules: Iterable[str]) -> Callable[[str], bool]:
    """Returns a test of whether a weight's name lies in one of the named modules."""
    prefixes = tuple(f"{name}." for name in modules)
    return lambda name: name.startswith(prefixes)


def merged_towers(
    location: AdapterLocation,
    config: PretrainedConfig,
    names: Iterable[str],
    read: Callable[[str], Tensor],
) -> Mapping[str, Tensor]:
    """Returns the towers' weights that an adapter changes, merged in float32.

    An adapter that was trained on text may have layers in the towers that change nothing.

    Args:
        config: the config of the multimodal base model.
        names: the names of the towers' tensors in the base model's files, which the result has too.
        read: reads one of these tensors.
    """
    whole = whole_model(config)
    adapter = (
        StoredAdapter.read(location)
        .for_model(whole)
        .select(is_within(beside_language_model(whole)))
    )
    is_adapted = is_within(map(module_name, adapter.weights))
    stored_names = match_names(whole, names).stored_names
    stored_names = {name: stored for name, stored in stored_names.items() if is_adapted(name)}
    base_weights = {name: read(stored).float() for name, stored in stored_names.items()}
    whole.load_state_dict(base_weights, strict=False, assign=True)
    merge_adapter(whole, adapter)
    merged = whole.state_dict()
    return {
        stored: merged[name]
        for name, stored in stored_names.items()
        if not torch.equal(merged[name], read(stored).float())
    }
