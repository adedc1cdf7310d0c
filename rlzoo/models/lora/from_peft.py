"""Converts a peft `LoraConfig`, or a model with peft adapters, to rlzoo's form of LoRA.

rlzoo merges adapters itself, as W + alpha / r B A, one weight at a time and also from a checkpoint.
So it refuses features of peft that merge in another way or that also train other weights.
"""

import dataclasses
import math
from typing import Any

from torch import nn
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models.images import has_text_class, tower_names
from rlzoo.models.lora.adapted_linear import adapted_forward
from rlzoo.models.lora.adapters import (
    adapted_names,
    keep_initial_adapters,
    linear_layers,
    lora_layers,
    lora_of,
    lora_settings,
    prepare_adapters,
)
from rlzoo.models.lora.experts import is_expert_adapter
from rlzoo.models.lora.merging import PLAIN_INITIALIZATIONS
from rlzoo.models.lora.stored_adapter import ADAPTER
from rlzoo.models.wrappers import is_peft

TRANSLATED = {"r", "lora_alpha", "lora_dropout", "target_modules", "use_rslora"}
# These fields of a LoraConfig change neither the training nor the merged weights.
WITHOUT_EFFECT = {
    "auto_mapping",
    "base_model_name_or_path",
    "fan_in_fan_out",  # determined by the adapted layer's class
    "inference_mode",
    "megatron_core",
    "peft_type",
    "peft_version",
    "qalora_group_size",
    "revision",
    "runtime_config",
    "task_type",
}
LAYER_CHOICE = {"exclude_modules", "layers_pattern", "layers_to_transform"}
MERGE = "If the adapter is trained, save it and pass its folder as the model, which merges it."


def unsupported_fields(config: Any, supported: set[str]) -> str:
    """Lists the unsupported LoraConfig fields that are set to non-default values.

    The format is `name=value, ...`. `supported` names the fields to skip.
    """
    defaults = type(config)()
    names = [field.name for field in dataclasses.fields(config) if field.name not in supported]
    # For some mixtures, peft turns an unset `target_parameters` into an empty set.
    changed = [x for x in names if getattr(config, x) not in (getattr(defaults, x), [], set())]
    return ", ".join(f"{name}={getattr(config, name)!r}" for name in changed)


def translate(config: Any, target_modules: str | list[str] | None) -> dict[str, Any]:
    """Converts a LoraConfig to rlzoo's LoRA settings.

    rsLoRA's scale alpha / sqrt(r) is expressed as a larger alpha.
    """
    alpha = config.lora_alpha * math.sqrt(config.r) if config.use_rslora else config.lora_alpha
    settings = {"r": config.r, "alpha": alpha, "dropout": config.lora_dropout}
    return lora_settings(settings | {"target_modules": target_modules})


def settings_of_config(config: Any) -> dict[str, Any]:
    """Returns rlzoo's settings for the new adapters that a peft config describes.

    Raises:
        UserError: the config is not a LoraConfig, or sets a field that rlzoo does not apply.
    """
    if config.peft_type != "LORA":
        raise UserError(f"lora= got a {type(config).__name__}. Pass a LoraConfig, or {{'r': 16}}.")
    unsupported = unsupported_fields(config, TRANSLATED | WITHOUT_EFFECT)
    targets = config.target_modules
    if isinstance(targets, str) and targets != "all-linear":
        unsupported = f"the regular expression target_modules={targets!r}"
    if unsupported:
        raise UserError(
            f"lora= got a LoraConfig with {unsupported}, but only supports"
            f" {', '.join(sorted(TRANSLATED))}. Remove the other options. For more control over"
            " layers or initialization, pass get_peft_model(model, config) as the policy."
        )
    return translate(config, sorted(targets) if isinstance(targets, set) else targets)


def unwrap(model: nn.Module) -> nn.Module:
    """Returns the transformers model inside a PeftModel, or any other model as it is.

    The adapters stay in the model.

    Raises:
        UserError: the PeftModel uses a method other than LoRA.
    """
    if not is_peft(model, "PeftModel"):
        return model
    wrapper: Any = model
    check_method(wrapper.peft_config)
    inner: nn.Module = wrapper.get_base_model()
    return inner


def check_method(configs: dict[str, Any]) -> None:
    for config in configs.values():
        if config.peft_type != "LORA":
            raise UserError(
                f"The policy's adapters use a {type(config).__name__}, but rlzoo only supports"
                " LoraConfig. Pass a model without adapters, and add lora={'r': 16}."
            )


def has_adapters(model: PreTrainedModel) -> bool:
    """Returns whether peft has replaced a layer of the model."""
    return any(hasattr(module, "base_layer") for module in model.modules())


def has_trained_adapters(model: PreTrainedModel) -> bool:
    """Returns whether a model's adapters change its output. Untrained adapters have B = 0."""
    return any(layer.lora_B[ADAPTER].weight.any() for layer in lora_layers(model))


def check_adapters(policy: PreTrainedModel) -> None:
    """Raises a UserError unless rlzoo can train and merge the adapters that peft has added."""
    configs: dict[str, Any] = policy.peft_config
    check_method(configs)
    if list(configs) != [ADAPTER]:
        raise UserError(
            f"The policy has the adapters {list(configs)}, but rlzoo only trains a single adapter"
            f" named {ADAPTER!r}. Load it without adapter_name. {MERGE}"
        )
    if lora_of(policy) and any(map(is_expert_adapter, lora_layers(policy))):
        raise UserError(
            "The policy's experts still have adapters from an earlier algorithm, which a new"
            " algorithm can't reuse. Merge them by saving the policy with save_pretrained(), and"
            " pass that directory."
        )
    config = configs[ADAPTER]
    supported = TRANSLATED | WITHOUT_EFFECT | LAYER_CHOICE
    if config.init_lora_weights in PLAIN_INITIALIZATIONS:
        supported |= {"init_lora_weights"}
    if unsupported := unsupported_fields(config, supported):
        raise UserError(
            f"The policy's adapters use {unsupported}, which rlzoo cannot merge into the inference"
            f" engine's weights. Remove this option from the LoraConfig. {MERGE}"
        )
    if any(layer.merged or layer.disable_adapters for layer in lora_layers(policy)):
        raise UserError(
            "The policy's adapters are merged or disabled, so they would not train. Call"
            " unmerge_adapter() or enable_adapter_layers() on the peft model first."
        )
    head = policy.get_output_embeddings()
    linear = {name.removesuffix(".base_layer") for name in linear_layers(policy)}
    linear -= {name for name, layer in policy.named_modules() if layer is head}
    if others := [name for name in adapted_names(policy) if name not in linear]:
        raise UserError(
            f"The policy has an adapter on {others[0]}, but rlzoo trains only adapters on linear"
            " layers other than the output head and a vision tower. Remove it from target_modules."
            f" {MERGE}"
        )


def adapter_settings(policy: PreTrainedModel) -> dict[str, Any]:
    """Returns the LoRA settings of the adapters that a model already has."""
    # Recorded settings outlast a merge, so they do not describe adapters that peft has added since.
    forwards = [getattr(layer.forward, "func", None) for layer in lora_layers(policy)]
    recorded = lora_of(policy) if adapted_forward in forwards else None
    return recorded or translate(policy.peft_config[ADAPTER], adapted_names(policy))


def settings_without_towers(policy: PreTrainedModel) -> dict[str, Any]:
    """Returns `adapter_settings` for the class that `load_policy` would load for text."""
    settings = adapter_settings(policy)
    targets = settings["target_modules"]
    if not has_text_class(policy.config) or not isinstance(targets, list):
        return settings
    towers = tuple(f"{name}." for name in tower_names(policy))
    return settings | {"target_modules": [x for x in targets if not x.startswith(towers)]}


def adopt_adapters(policy: PreTrainedModel) -> None:
    """Makes a model's existing adapters trainable, as if `add_lora` had added them."""
    forget_loaded_adapter(policy)
    prepare_adapters(policy, adapter_settings(policy))
    keep_initial_adapters(policy)


def forget_loaded_adapter(model: PreTrainedModel) -> None:
    """Removes the flags that transformers' `load_adapter` sets on a model.

    With these flags, `save_pretrained` would write only the adapters, or all weights under the
    adapters' prefix.
    """
    if model._hf_peft_config_loaded:
        vars(model).update(_hf_peft_config_loaded=False, _weight_conversions=None)
