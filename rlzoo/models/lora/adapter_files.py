"""Saves LoRA adapters in peft's format, and checks whether the base model on disk matches them."""

import json
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor
from transformers import GenerationConfig, PretrainedConfig, PreTrainedModel

from rlzoo.errors import first_line
from rlzoo.models.defaults import DECLARED
from rlzoo.models.dequantization import dequantizing_options, read_quantization
from rlzoo.models.gather import stored_weights, without_partitioning
from rlzoo.models.images import auto_class
from rlzoo.models.loading import disable_noise, has_remote_code
from rlzoo.models.lora.adapters import PolicyWeights, plain_name
from rlzoo.models.lora.experts import adapter_of_experts
from rlzoo.models.lora.stored_adapter import ADAPTER
from rlzoo.models.model_files import saved_config
from rlzoo.models.origin import stop_conditions
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.plain_values import leaves

# Config keys with these endings do not affect the log-probs.
WITHOUT_EFFECT = (
    "_name_or_path",
    "_token_id",
    "architectures",
    "dtype",
    "transformers_version",
    "use_cache",
)


def write_adapter(
    weights: PolicyWeights,
    adapters: Mapping[str, Tensor],
    base: str,
    folder: Path,
    rename: Callable[[str], str] = str,
) -> None:
    """Writes a folder that peft and vLLM can apply to the base model.

    If the policy is nested in its base, each adapter is stored under two names. vLLM and the base's
    own class need the nested one. `AutoPeftModelForCausalLM` loads only the language model, and
    needs the other. Each of them skips the name that it does not know.

    Args:
        adapters: `weights.adapters()` on the CPU.
        base: the directory or hub name of the adapters' base model.
        rename: maps the name of a module in the policy to its name in the base model's class.
    """
    assert weights.lora is not None
    experts = [name for name in weights.frozen if adapter_of_experts(name)]
    layers = {name.rpartition(".lora_")[0] for name in adapters}
    config = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base,
        "r": int(weights.lora["r"]),
        "lora_alpha": weights.lora["alpha"],
        "lora_dropout": weights.lora["dropout"],
        "bias": "none",
        "fan_in_fan_out": weights.is_transposed,
        "target_modules": both_names(layers.difference(map(adapter_of_experts, experts)), rename),
    }
    if experts:
        config["target_parameters"] = both_names(map(plain_name, experts), rename)
    folder.mkdir(parents=True, exist_ok=True)
    write_json(folder / "adapter_config.json", config)
    # safetensors refuses tensors that share their memory, so a second name gets a copy.
    copies = {rename(name): x.clone() for name, x in adapters.items() if rename(name) != name}
    state = {
        f"base_model.model.{name.replace(f'.{ADAPTER}.', '.')}": weight
        for name, weight in {**adapters, **copies}.items()
    }
    save_file(state, folder / "adapter_model.safetensors", metadata={"format": "pt"})


def both_names(targets: Iterable[str], rename: Callable[[str], str]) -> list[str]:
    """Lists the targets by their names in the policy and in the base model's class."""
    return sorted({name for target in targets for name in (target, rename(target))})


def base_difference(
    name: str,
    policy: PreTrainedModel,
    weights: Iterable[tuple[str, Tensor]],
    generation: GenerationConfig,
    end_id: int,
) -> str | None:
    """Describes how a base model on disk differs from a LoRA policy's base in memory.

    Returns None if it does not differ.

    `name` is the directory or hub name from which peft would load the adapters' base. A model keeps
    its name when a program merges, resizes or edits it, so the contents are compared. transformers
    memory-maps the files, and nothing is downloaded.

    Args:
        weights: the policy's weights without its adapters.
        generation: the policy's generation config, which says where a response stops. peft loads
            that from the base model too.
        end_id: the EOS token of the tokenizer, which is saved with the adapter. So the base model
            need not have it.
    """
    try:
        with without_partitioning(), torch.random.fork_rng(devices=[]):
            stored = auto_class(policy.config, images=True).from_pretrained(
                name,
                local_files_only=True,
                trust_remote_code=has_remote_code(policy),
                use_kernels=False,
                **dequantizing_options(read_quantization(name, local_files_only=True)),
            )
    except Exception as error:
        # Any load error becomes a description instead of being raised, because the policy must
        # still be saved.
        return f"it can't be loaded ({first_line(error)})"
    if (stop_conditions(stored.generation_config) ^ stop_conditions(generation)) - {end_id}:
        return "training used other EOS tokens or stop strings"
    stored_config, config = (effective_settings(saved_config(x)) for x in (stored, policy))
    for key, value in config.items():
        if stored_config.get(key) != value:
            return f"training used a different {key}"
    remaining = stored_weights(stored)
    for key, weight in weights:
        other = remaining.pop(key, None)
        if other is None or other.shape != weight.shape:
            return f"training used a {key} of a different shape"
        if not torch.equal(other.data, weight.data.cpu()):
            is_rounded = torch.equal(other.data.to(weight.dtype), weight.data.cpu())
            dtype = str(weight.dtype).removeprefix("torch.")
            cause = f"rounded its weights to {dtype}" if is_rounded else f"used a different {key}"
            return f"training {cause}"
    return f"training didn't use its {next(iter(remaining))}" if remaining else None


def effective_settings(config: PretrainedConfig) -> dict[str, Any]:
    """Returns the values of a config that may affect log-probs, by dotted keys."""
    disable_noise(config)
    settings = json.loads(config.to_json_string(use_diff=False))
    settings.pop(DECLARED, None)
    return {key: value for key, value in leaves(settings) if not key.endswith(WITHOUT_EFFECT)}
