"""Reads the config and the weights of a peft adapter, as data that runs no code."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

import torch
from safetensors.torch import load_file
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.errors import UserError, first_line
from rlzoo.models.adapter_paths import AdapterLocation, read_adapter_config
from rlzoo.models.lora.names import NameTranslator

ADAPTER = "default"  # peft's name for the only adapter of a model
# peft's wrappers put this prefix before the name of every weight.
WRAPPER_PREFIX = "base_model.model."
# A weight with this ending holds the embeddings of the tokens in `trainable_token_indices`.
TOKEN_ROWS = ".token_adapter.trainable_tokens_delta"
# Matches the modules that peft inserts into the name of a full weight.
WRAPPERS = re.compile(r"\.(token_adapter|base_layer|modules_to_save|original_module)(?=\.)")
# Matches the part of a weight's name that follows the name of its module in the base model.
WEIGHT_SUFFIX = re.compile(r"(\.token_adapter|\.base_layer)*\.(lora_\w+(\.weight|\.bias)?|\w+)$")
# These fields of an adapter's config cannot be applied, for the given reason.
REJECTED_FIELDS = {
    "megatron_config": "peft would import the Python module that the config names",
    "layer_replication": "it adds layers to the model",
    "alora_invocation_tokens": "such an adapter applies to only a part of each sequence",
    "monteclora_config": "a MonteCLoRA adapter adds learned noise to its weights during training",
}


@dataclass(frozen=True)
class StoredAdapter:
    """A LoRA adapter that peft or rlzoo has saved, or a part of one.

    Attributes:
        name: the folder or hub name, for messages.
        config: the contents of adapter_config.json.
        weights: by name; see `without_wrappers`. Besides the low-rank matrices, these can be full
            weights, as from `modules_to_save`, and the embeddings of single tokens.
    """

    name: str
    config: Mapping[str, Any]
    weights: Mapping[str, Tensor]

    @classmethod
    def read(cls, location: AdapterLocation) -> Self:
        """Reads an adapter's files. The weights are memory-mapped.

        Raises:
            UserError: a file is damaged, or the adapter is of a kind that cannot be merged.
        """
        config = read_adapter_config(location.folder)
        check_config(config, location.name)
        return cls(location.name, config, without_wrappers(read_weights(location)))

    def for_model(self, model: PreTrainedModel) -> Self:
        """Returns the adapter with the names that its layers have in `model`.

        A weight that is stored under several names is kept once.
        """
        translate = NameTranslator(model)
        weights: dict[str, Tensor] = {}
        for name, weight in self.weights.items():
            other = weights.setdefault(translate(name), weight)
            if other is not weight and not torch.equal(other, weight):
                raise UserError(
                    f"The adapter {self.name} has different values for {translate(name)} under two"
                    " names, so one of them would be lost. Remove the wrong one from its file."
                )
        config = dict(self.config)
        for field in ("rank_pattern", "alpha_pattern"):
            config[field] = self.translated_patterns(field, translate)
        config["target_parameters"] = [*map(translate, config.get("target_parameters") or ())]
        return replace(self, config=config, weights=weights)

    def translated_patterns(self, field: str, translate: Callable[[str], str]) -> dict[str, Any]:
        """Extends `rank_pattern` or `alpha_pattern` by the new names of the layers that match."""
        patterns = self.config.get(field) or {}
        exact = {}
        for layer in self.layers:
            matches = (x for key, x in patterns.items() if re.fullmatch(rf"(.*\.)?({key})", layer))
            if (value := next(matches, None)) is not None:
                exact[re.escape(translate(layer))] = value
        return exact | patterns

    def select(self, has_weight: Callable[[str], bool]) -> Self:
        """Returns the part of the adapter with the weights whose names pass a test."""
        return replace(self, weights={x: w for x, w in self.weights.items() if has_weight(x)})

    @property
    def layers(self) -> list[str]:
        """The names of the modules that have low-rank matrices."""
        return sorted({module_name(name) for name in self.weights if is_low_rank(name)})

    def weights_of(self, module: str) -> dict[str, Tensor]:
        return {name: x for name, x in self.weights.items() if module_name(name) == module}

    def token_indices(self, module: str) -> list[int]:
        """Returns the tokens whose rows the module's `TOKEN_ROWS` weight holds."""
        indices = self.config.get("trainable_token_indices") or []
        if isinstance(indices, Mapping):
            return next((x for name, x in indices.items() if module.endswith(name)), [])
        return list(indices)


def check_config(config: Mapping[str, Any], name: str) -> None:
    if config.get("peft_type") != "LORA":
        raise UserError(
            f"The adapter {name} has peft_type={config.get('peft_type')}, but rlzoo only loads LoRA"
            " adapters. Merge it with peft's merge_and_unload(), and pass the result as the model."
        )
    if config.get("task_type") not in (None, "CAUSAL_LM"):
        raise UserError(
            f"The adapter {name} has task_type={config['task_type']}, but rlzoo needs an adapter"
            " for a causal language model (CAUSAL_LM)."
        )
    if config.get("lora_alpha") == 0:
        raise UserError(
            f"The adapter {name} has a lora_alpha of 0, so it has no effect. verl writes this as"
            " a placeholder. Set lora_alpha in its adapter_config.json to the value that it was"
            " trained with."
        )
    for field, reason in REJECTED_FIELDS.items():
        if config.get(field):
            raise UserError(
                f"rlzoo doesn't load the adapter {name}, because its config sets {field}: {reason}."
                " Use an adapter without that field, or pass a full model."
            )


def read_weights(location: AdapterLocation) -> dict[str, Tensor]:
    file = location.weight_file
    try:
        if file.suffix == ".safetensors":
            weights = load_file(file)
        else:
            weights = torch.load(file, map_location="cpu", weights_only=True, mmap=True)
        if not weights or not all(isinstance(x, Tensor) for x in weights.values()):
            raise ValueError("it holds no state_dict of tensors")
    except Exception as error:
        raise UserError(
            f"Could not read the adapter weights in {file}: {first_line(error)} Save the adapter"
            " again with peft's save_pretrained."
        ) from error
    return weights


def without_wrappers(weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Gives full weights their names in the base model, and removes `WRAPPER_PREFIX`.

    For a module in `modules_to_save`, peft may store the frozen original beside the trained copy,
    which replaces it.
    """
    plain = {}
    for name in sorted(weights, key=lambda name: ".original_module." not in name):
        is_full = not is_low_rank(name) and not name.endswith(TOKEN_ROWS)
        plain_name = WRAPPERS.sub("", name) if is_full else name
        plain[plain_name.removeprefix(WRAPPER_PREFIX)] = weights[name]
    return plain


def is_low_rank(name: str) -> bool:
    """Returns whether a weight belongs to a LoRA layer, as its matrices and DoRA's norms do."""
    return ".lora_" in name


def module_name(name: str) -> str:
    """Returns the name of the base model's module that an adapter's weight belongs to."""
    return WEIGHT_SUFFIX.sub("", name)
