"""Merges a stored adapter into a model's weights.

peft merges each LoRA layer, so its variants, such as DoRA, work as they do there. Only one layer at
a time is converted to float32. In half precision, the result is rounded stochastically, because
rounding to the nearest value could erase most of the adapter's effect.
"""

import dataclasses
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from packaging.version import InvalidVersion, Version
from torch import Tensor, nn
from transformers import PreTrainedModel

from rlzoo.errors import UserError, one_line
from rlzoo.models.lora.names import unresolved_parts
from rlzoo.models.lora.stored_adapter import (
    ADAPTER,
    TOKEN_ROWS,
    WRAPPER_PREFIX,
    StoredAdapter,
    is_low_rank,
    module_name,
)
from rlzoo.models.quantization import quant_state
from rlzoo.models.stochastic_rounding import DROPPED_BITS, round_stochastically
from rlzoo.utils.optional_packages import import_optional

# These initializations leave the base weights unchanged, so loading need not repeat them.
PLAIN_INITIALIZATIONS = (True, False, "gaussian", "orthogonal", "eva")
# These fields of a config choose layers or name code. The stored weights decide on the layers.
IGNORED_FIELDS = {
    "auto_mapping",
    "ensure_weight_tying",
    "eva_config",
    "exclude_modules",
    "layers_pattern",
    "layers_to_transform",
    "megatron_core",
    "modules_to_save",
    "runtime_config",
    "trainable_token_indices",
}


def merge_adapter(model: PreTrainedModel, adapter: StoredAdapter) -> None:
    """Merges all weights of an adapter into a model, in place.

    Args:
        adapter: with the names of `model`; see `StoredAdapter.for_model`.

    Raises:
        UserError: a weight of the adapter does not fit the model, or belongs to a 4-bit layer.
    """
    check_not_quantized(model, adapter)
    with torch.no_grad():
        replace_weights(model, adapter.select(lambda name: not is_low_rank(name)))
        low_rank = adapter.select(is_low_rank)
        if not low_rank.weights:
            return
        with injected(model, low_rank) as layers:
            for name, layer in layers.items():
                merge_layer(name, layer)


def check_not_quantized(model: PreTrainedModel, adapter: StoredAdapter) -> None:
    quantized = {module_name(n) for n, x in model.named_parameters() if quant_state(x) is not None}
    if layers := quantized.intersection(map(module_name, adapter.weights)):
        raise quantization_error(adapter.name, f"4-bit layers such as {min(layers)}")


def quantization_error(name: str, layers: str = "4-bit layers") -> UserError:
    return UserError(
        f"model.quantization would round away most of the adapter {name} if it were merged into"
        f" {layers}. Set model.lora.continue=true to keep training a plain LoRA adapter, or replace"
        " model.quantization with model.dtype=bfloat16."
    )


def replace_weights(model: PreTrainedModel, adapter: StoredAdapter) -> None:
    """Overwrites the weights that an adapter holds in full, and then its tokens' embeddings."""
    state = model.state_dict(keep_vars=True)
    unapplied = []
    for name, value in sorted(adapter.weights.items(), key=lambda x: x[0].endswith(TOKEN_ROWS)):
        module = module_name(name)
        has_rows = name.endswith(TOKEN_ROWS)
        target = state.get(f"{module}.weight" if has_rows else name)
        rows = adapter.token_indices(module) if has_rows else ...
        if target is None or target[rows].shape != value.shape:
            unapplied.append(name)
        else:
            target.data[rows] = rounded(value, target.dtype, name)
    reject_unapplied(model, adapter, unapplied)


def rounded(weight: Tensor, dtype: torch.dtype, name: str) -> Tensor:
    """Converts a weight to `dtype`, with stochastic rounding if that is half precision."""
    if dtype not in DROPPED_BITS or weight.dtype == dtype:
        return weight.to(dtype)
    matrix = weight.float().reshape(-1, weight.shape[-1] if weight.dim() else 1).contiguous()
    return round_stochastically(matrix, dtype, zlib.crc32(name.encode())).view(weight.shape)


def reject_unapplied(model: PreTrainedModel, adapter: StoredAdapter, names: Iterable[str]) -> None:
    if names := sorted(names):
        raise UserError(
            f"The adapter {adapter.name} doesn't fit its base model, a {type(model).__name__}:"
            f" {len(names)} of its weights match no layer by name and shape, such as {names[0]}."
            " Set model.base_model to the model that the adapter was trained on."
        )


def lora_config(model: PreTrainedModel, adapter: StoredAdapter) -> Any:
    """Returns a `peft.LoraConfig` that targets exactly the layers for which there are weights."""
    peft = import_optional("peft", "peft", f"The adapter {adapter.name}")
    known = {field.name for field in dataclasses.fields(peft.LoraConfig)}
    unknown = [name for name, x in adapter.config.items() if x and name not in known]
    # Other tools add fields of their own. Only those of a newer peft may change the layers.
    if unknown and is_newer(adapter.config.get("peft_version"), peft.__version__):
        raise UserError(
            f"The adapter {adapter.name} sets {', '.join(unknown)}, which peft {peft.__version__}"
            f" doesn't know. Install peft {adapter.config['peft_version']} or later."
        )
    fields = {name: x for name, x in adapter.config.items() if name in known - IGNORED_FIELDS}
    if fields.get("init_lora_weights") in (None, *PLAIN_INITIALIZATIONS):
        fields["init_lora_weights"] = True
    layers = adapter.layers
    reject_unapplied(model, adapter, [layer for layer in layers if is_missing(model, layer)])
    parameters = [x for x in fields.get("target_parameters") or () if owners(model, x, layers)]
    wrapped = {layer for parameter in parameters for layer in owners(model, parameter, layers)}
    # transformers 4 had a module for each expert. peft converts such layers, given their last name.
    modules = {
        layer.rpartition(".")[2] if unresolved_parts(model, layer) else layer
        for layer in set(layers) - wrapped
    }
    fields |= {"target_modules": sorted(modules), "target_parameters": parameters or None}
    return peft.LoraConfig(**fields)


def is_newer(version: object, installed: str) -> bool:
    try:
        return Version(str(version).partition("@")[0]) > Version(installed)
    except InvalidVersion:
        return False


def is_missing(model: PreTrainedModel, layer: str) -> bool:
    """Returns whether a model lacks a layer. Single experts don't count, since peft stacks them."""
    return unresolved_parts(model, layer) > 0 and ".experts." not in layer


def owners(model: PreTrainedModel, parameter: str, layers: Iterable[str]) -> set[str]:
    """Returns those of the layers that have a weight which a `target_parameters` entry names."""
    weights = (name for name, _ in model.named_parameters() if f".{name}".endswith(f".{parameter}"))
    return {name.rpartition(".")[0] for name in weights}.intersection(layers)


@contextmanager
def injected(model: PreTrainedModel, adapter: StoredAdapter) -> Iterator[dict[str, Any]]:
    """Adds an adapter's LoRA layers to a model inside the context, and yields them by name."""
    peft = import_optional("peft", "peft", f"The adapter {adapter.name}")
    is_trainable = {weight: weight.requires_grad for weight in model.parameters()}
    try:
        with torch.random.fork_rng(devices=[]):
            tuner = peft.LoraModel(model, lora_config(model, adapter), ADAPTER)
        unapplied = load_low_rank(tuner.model, adapter)
    except UserError:
        raise
    except Exception as error:
        raise UserError(
            f"peft could not apply the adapter {adapter.name} to its base model, a"
            f" {type(model).__name__}: {one_line(error):.300} If it was trained on another model,"
            " set model.base_model."
        ) from error
    reject_unapplied(model, adapter, unapplied)
    layers = {name: x for name, x in model.named_modules() if hasattr(x, "base_layer")}
    # peft nests one layer in another if it adapts several weights of a module.
    yield {name: layer for name, layer in layers.items() if not name.endswith(".base_layer")}
    tuner.unload()
    for weight, flag in is_trainable.items():
        weight.requires_grad_(flag)


def load_low_rank(model: PreTrainedModel, adapter: StoredAdapter) -> list[str]:
    """Loads an adapter's weights into a model's LoRA layers; returns the names of the others."""
    import peft

    targets = {}
    for name, weight in model.named_parameters():
        if is_low_rank(name):
            weight.data = weight.data.float()
            # The files leave out the adapter's name, and the suffix of DoRA's norms.
            stored = name.replace(f".{ADAPTER}", "")
            targets[stored] = targets[stored.removesuffix(".weight")] = weight
    unapplied = []
    others = {}
    for name, value in adapter.weights.items():
        if name not in targets:
            others[WRAPPER_PREFIX + name] = value
        elif targets[name].shape == value.shape:
            targets[name].data.copy_(value)
        else:
            unapplied.append(name)
    if others:
        # peft converts the weights of experts from the layout of transformers 4.
        unapplied += peft.set_peft_model_state_dict(model, others).unexpected_keys
    return unapplied


def merge_layer(name: str, layer: Any) -> None:
    """Merges a LoRA layer into its base layer in float32, and restores the weights' dtypes."""
    weights: dict[str, nn.Parameter] = dict(layer.get_base_layer().named_parameters())
    dtypes = {key: weight.dtype for key, weight in weights.items()}
    for weight in weights.values():
        weight.data = weight.data.float()
    while hasattr(layer, "base_layer"):
        layer.merge()
        layer = layer.base_layer
    for key, weight in weights.items():
        weight.data = rounded(weight.data, dtypes[key], f"{name}.{key}").contiguous()
