"""Reads models that their makers publish in MXFP4 or FP8, as ordinary weights.

transformers dequantizes the weights while it loads them. The trainer, the inference engine and the
saved policy then have the model as if it had been published in the dtype of its config.json.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from transformers import PretrainedConfig, PreTrainedModel
from transformers.quantizers.auto import AutoQuantizationConfig

from rlzoo.errors import UserError
from rlzoo.utils.optional_packages import import_optional

Settings = Mapping[str, Any]

# Maps each `quant_method` that rlzoo lets transformers dequantize to the name of its format.
FORMATS = {"mxfp4": "MXFP4", "fp8": "FP8"}
# The attribute in which a config from `load_config` keeps the quantization settings of its files.
STORED = "rlzoo_stored_quantization"
# In an FP8 file, the name of a weight's scales is that of the weight with this ending.
SCALES = "_scale_inv"
# The ending of the scales for a layer's input, which only kernels for FP8 use.
ACTIVATION_SCALE = ".activation_scale"


def read_quantization(directory: str, **hub_options: Any) -> Settings | None:
    """Returns the `quantization_config` in the config.json of a local or hub model, if any."""
    config, _ = PretrainedConfig.get_config_dict(directory, **hub_options)
    sections = (config, config.get("text_config") or {})
    return next(filter(None, (section.get("quantization_config") for section in sections)), None)


def remove_quantization(config: PretrainedConfig) -> Settings | None:
    """Makes a config describe the dequantized model, and returns the settings that it removes."""
    sections = (config, config.get_text_config())
    removed = [vars(section).pop("quantization_config", None) for section in sections]
    return next(filter(None, removed), None)


def set_quantization_aside(config: PretrainedConfig) -> Settings | None:
    """Works like `remove_quantization`, but keeps the settings for `quantization_of_files`."""
    quantization = remove_quantization(config)
    if quantization is not None:
        for section in (config, config.get_text_config()):
            vars(section)[STORED] = quantization
    return quantization


def quantization_of_files(config: PretrainedConfig) -> Settings | None:
    """Returns the settings that `set_quantization_aside` has kept, or None."""
    return vars(config).get(STORED)


def forget_quantization(config: PretrainedConfig) -> None:
    """Removes the settings that `set_quantization_aside` has kept, so that they are not saved."""
    for section in (config, config.get_text_config()):
        vars(section).pop(STORED, None)


def format_name(quantization: Settings) -> str:
    """Returns the name of a quantization format, for messages."""
    method = str(quantization.get("quant_method", "an unnamed format"))
    return FORMATS.get(method, method)


def check_format(quantization: Settings | None, source: str) -> None:
    """Raises a UserError if a model's files are quantized in a format that rlzoo cannot read."""
    if quantization is not None and quantization.get("quant_method") not in FORMATS:
        readable = " and ".join(FORMATS.values())
        raise unreadable(quantization, source, f"rlzoo can only dequantize {readable}.")


def check_not_requantized(stored: Settings | None, quantization: str | None, source: str) -> None:
    """Raises a UserError if `model.quantization` is set for files that are quantized already."""
    if stored is not None and quantization is not None:
        raise UserError(
            f"model.quantization={quantization}: {source} is already quantized with"
            f" {format_name(stored)}, and transformers cannot convert it during loading. Remove the"
            " setting, or save a dequantized copy with GRPO(NAME).save_pretrained(DIRECTORY) and"
            " train on that."
        )


def unreadable(quantization: Settings, source: str, reason: str) -> UserError:
    """Returns the error for quantized files that cannot be dequantized."""
    advice = "Use a bfloat16 release of this model."
    if quantization.get("load_in_4bit"):
        advice += (
            " To train adapters on these files, load them in Python:"
            " GRPO(AutoModelForCausalLM.from_pretrained(NAME), lora={'r': 16})."
        )
    return UserError(
        f"{source} has weights quantized with {format_name(quantization)}. {reason} {advice}"
    )


def dequantizing_options(quantization: Settings | None) -> dict[str, Any]:
    """Returns the arguments with which `from_pretrained` dequantizes files with these settings.

    There are none for files that are not in one of `FORMATS`.
    """
    if quantization is None or quantization.get("quant_method") not in FORMATS:
        return {}
    import_optional("accelerate", "peft", f"A model in {format_name(quantization)}")
    config = AutoQuantizationConfig.from_dict({**quantization, "dequantize": True})
    return {"quantization_config": config}


def convert_weights(model: PreTrainedModel, dtype: torch.dtype) -> None:
    """Gives all weights of a model the dtype that `from_pretrained(dtype=...)` gives.

    In a dequantized model, transformers leaves some in bfloat16, or in the dtype of their file.
    """
    float32_parts = {*(model._keep_in_fp32_modules_strict or ())}
    if dtype == torch.float16:
        float32_parts.update(model._keep_in_fp32_modules or ())
    for name, weight in model.state_dict(keep_vars=True).items():
        # The scales of a 4-bit weight, such as `weight.absmax`, keep their dtype.
        if weight.is_floating_point() and ".weight." not in name:
            needs_float32 = any(part in name for part in float32_parts)
            weight.data = weight.data.to(torch.float32 if needs_float32 else dtype)
    set_config_dtype(model, dtype)


def set_config_dtype(model: PreTrainedModel, dtype: torch.dtype) -> None:
    """Records a dtype in a model's config, as `from_pretrained(dtype=...)` does."""
    sections = [getattr(model.config, key, None) for key in model.config.sub_configs]
    for section in filter(None, (model.config, *sections)):
        section.dtype = dtype


def dequantize_fp8(weight: Tensor, scales: Tensor) -> Tensor:
    """Returns the bfloat16 values of an FP8 weight that no class of transformers loads."""
    from transformers.integrations.finegrained_fp8 import Fp8Dequantize

    # The public `convert` takes other keys in each version, and ignores scales under unknown ones.
    return Fp8Dequantize(None)._dequantize_one(weight, scales).bfloat16()


def was_dequantized(model: PreTrainedModel) -> bool:
    """Returns whether transformers has dequantized a model's weights while it loaded them."""
    conversions = vars(model).get("_weight_conversions") or ()
    operations = [x for conversion in conversions for x in getattr(conversion, "operations", ())]
    return any(hasattr(operation, "hf_quantizer") for operation in operations)
