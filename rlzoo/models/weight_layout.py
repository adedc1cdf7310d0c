"""Relates the weights of a model in memory to the tensors in a model's files.

transformers renames, fuses and transposes weights when it loads them, and accepts several layouts
for one family. Other programs, such as vLLM, know only the one in which the model was published.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from safetensors import safe_open
from torch import Tensor
from transformers import PreTrainedModel
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import (
    WeightConverter,
    WeightRenaming,
    WeightTransform,
    dot_natural_key,
    rename_source_key,
    revert_weight_conversion,
)


class StoredTensor(NamedTuple):
    file: Path
    shape: tuple[int, ...]


def read_headers(files: list[Path]) -> dict[str, StoredTensor]:
    """Returns the tensors of safetensors files by name, without reading their values."""
    tensors = {}
    for file in files:
        with safe_open(file, "pt") as stored:
            names = stored.keys()
            for name in names:
                tensors[name] = StoredTensor(file, tuple(stored.get_slice(name).get_shape()))
    return tensors


class NameMatch(NamedTuple):
    """What transformers does with the tensors of some files when it loads a model from them."""

    # Maps each weight that is one tensor of the files to that tensor's name.
    stored_names: dict[str, str]
    # Maps each tensor that the model does not load to the name under which transformers reports it.
    unread: dict[str, str]
    # The renamings and conversions that apply to at least one tensor.
    conversions: list[WeightTransform]


def match_names(model: PreTrainedModel, names: Iterable[str]) -> NameMatch:
    """Matches the names of stored tensors with a model's weights, by transformers' own rules.

    Args:
        model: may be on the meta device, and may have adapters. Its weights are not read.
    """
    # peft's layers keep their frozen weight in a child named `base_layer`.
    state = model.state_dict(keep_vars=True)
    weights = {name.replace(".base_layer", ""): weight for name, weight in state.items()}
    conversions = loading_conversions(model)
    renamings = [x for x in conversions if isinstance(x, WeightRenaming)]
    converters = [x for x in conversions if isinstance(x, WeightConverter)]
    prefix = model.base_model_prefix
    stored_names = {}
    unread = {}
    for stored in sorted(names, key=dot_natural_key):
        name, pattern = rename_source_key(stored, renamings, converters, prefix, weights)
        if name not in weights and stored in weights:
            stored_names[stored] = stored
        elif name not in weights:
            unread[stored] = name
        elif pattern is None:
            stored_names[name] = stored
    # The files need to have tied weights under only one of their names.
    tied = {id(weights[name]): stored for name, stored in stored_names.items()}
    stored_names = {n: tied[id(x)] for n, x in weights.items() if id(x) in tied} | stored_names
    return NameMatch(stored_names, unread, [x for x in conversions if x.was_used()])


def loading_conversions(model: PreTrainedModel) -> list[WeightTransform]:
    """Returns the conversions of a model's family, after any `key_mapping` that it was given."""
    conversions = get_model_conversion_mapping(model)
    usual = [x.source_patterns for x in conversions]
    loaded_with = vars(model).get("_weight_conversions") or ()
    renamings = [x for x in loaded_with if isinstance(x, WeightRenaming)]
    return [x for x in renamings if x.source_patterns not in usual] + conversions


class WeightLayout:
    """The names and shapes with which some files store a model's weights.

    Args:
        model: see `match_names`.
        tensors: the tensors of the files.
    """

    def __init__(self, model: PreTrainedModel, tensors: Mapping[str, StoredTensor]) -> None:
        self.tensors = tensors
        self.stored_names, self.unread, conversions = match_names(model, tensors)
        # This shallow copy tells `revert_weight_conversion` which conversions to undo.
        self.view = object.__new__(type(model))
        vars(self.view).update(vars(model), _weight_conversions=conversions)

    def convert(self, weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns weights with the names and shapes that they have in the files.

        Args:
            weights: whole layers, since some conversions join several weights.
        """
        renamed = {self.stored_names[n]: x for n, x in weights.items() if n in self.stored_names}
        others = {name: x for name, x in weights.items() if name not in self.stored_names}
        converted = revert_weight_conversion(self.view, others) if others else {}
        return renamed | {name: self.oriented(name, x) for name, x in converted.items()}

    def oriented(self, name: str, weight: Tensor) -> Tensor:
        """Swaps the last two axes of a converted weight, if the files have them in that order.

        transformers loads the experts of some families in either order, and saves only one.
        """
        if name not in self.tensors or weight.dim() < 2:
            return weight
        shape = self.tensors[name].shape
        return weight.mT if weight.shape != shape and weight.mT.shape == shape else weight
