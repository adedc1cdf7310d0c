"""Code that runs in a vLLM worker to build its model and to load new weights.

It is used both in the trainer's process and in servers.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from rlzoo.engines.vllm.classes import private_model_classes, replace_classes

# The name of the model attribute that stores a few values of each dummy weight; see
# `sample_values`.
DUMMY_SAMPLES = "rlzoo_dummy_samples"
# The name of the model attribute that lists the parameters that got no weights in the first weight
# sync. `unset_parameters` caches its result there.
UNSET = "rlzoo_unset_parameters"
# To detect whether a weight sync has overwritten a parameter, about this many of its values are
# compared with their initial dummy values.
SAMPLE_SIZE = 8
# The parameter names of the attention sinks in gpt-oss and MiMo. While vLLM reloads weights, it
# replaces parameters with placeholders. The sinks must be exempt, because these models load them
# without a `weight_loader`.
COPIED_DIRECTLY = ("sinks", "attention_sink_bias")


def register_loader() -> None:
    """Registers a loader for `load_format=dummy` that prepares the model for weight syncs.

    It must be called before a worker builds its model.
    """
    from vllm.model_executor.model_loader import register_model_loader
    from vllm.model_executor.model_loader.dummy_loader import DummyModelLoader
    from vllm.model_executor.model_loader.reload.meta import SKIP_TENSORS

    SKIP_TENSORS.update(COPIED_DIRECTLY)

    class Loader(DummyModelLoader):  # type: ignore[misc]  # vLLM may be missing
        def load_model(self, vllm_config: Any, model_config: Any, **options: Any) -> nn.Module:
            if builds_only_text_model(model_config):
                # vLLM's multimodal classes build their text model in the same way.
                text_config = model_config.hf_text_config
                vllm_config = vllm_config.with_hf_config(text_config, model_config.architectures)
                model_config = vllm_config.model_config
            with private_model_classes() as subclasses:
                model: nn.Module = super().load_model(vllm_config, model_config, **options)
            replace_classes(model, subclasses)
            return model

        def load_weights(self, model: nn.Module, model_config: Any) -> None:
            drop_null_quantization(model_config)
            with unchanged_buffers(model):
                super().load_weights(model, model_config)
            name_weight_loaders(model)
            setattr(model, DUMMY_SAMPLES, sample_values(model))

    register_model_loader("dummy")(Loader)


def builds_only_text_model(model_config: Any) -> bool:
    """Returns whether `hf_overrides` has chosen the class of a nested text model.

    Such a class may expect its settings at the top level, as that of Llama 4 does.
    """
    overrides = model_config.hf_overrides
    has_other_class = isinstance(overrides, dict) and "architectures" in overrides
    is_nested = model_config.hf_text_config is not model_config.hf_config
    return has_other_class and is_nested and not model_config.is_multimodal_model


def drop_null_quantization(model_config: Any) -> None:
    """Deletes a `quantization_config` that `hf_overrides` has set to None.

    An override cannot delete a key, and some of vLLM's models only ask whether the key exists.
    """
    for config in (model_config.hf_config, model_config.hf_text_config):
        if vars(config).get("quantization_config") is None:
            vars(config).pop("quantization_config", None)


@contextmanager
def unchanged_buffers(model: nn.Module) -> Iterator[None]:
    """Restores the values of the model's persistent buffers when the context ends.

    Some buffers are constants that no weight sync would restore, such as the mean and scale of
    pixels.
    """
    stored = model.state_dict(keep_vars=True)
    copies = [(buffer, buffer.clone()) for name, buffer in model.named_buffers() if name in stored]
    yield
    for buffer, copy in copies:
        buffer.copy_(copy)


def name_weight_loaders(model: nn.Module) -> None:
    """Sets `__name__` on weight loaders that are `partial` objects, which lack one.

    vLLM reads that name when it reloads weights.
    """
    for parameter in model.parameters():
        loader = getattr(parameter, "weight_loader", None)
        if isinstance(loader, partial):
            vars(loader).setdefault("__name__", loader.func.__name__)


def sample_values(model: nn.Module) -> dict[str, Tensor]:
    """Copies a few values of each randomly initialized (dummy) parameter to the CPU."""
    samples = {}
    for name, parameter in model.named_parameters():
        is_random = parameter.is_floating_point() and not hasattr(parameter, "dummy_weight_value")
        if is_random and parameter.numel():
            stride = max(1, parameter.numel() // SAMPLE_SIZE)
            samples[name] = parameter.detach().flatten()[::stride].to("cpu", copy=True)
    return samples


def reload_weights(worker: Any, weights: Iterable[tuple[str, Tensor]]) -> list[str]:
    """Replaces the weights of a worker in place. After an error, the call can be repeated.

    Args:
        weights: the new weights, with the names and shapes of the hub's files.

    Returns:
        The names of the parameters that got no weight, such as biases that the trainer's model
        lacks. These parameters are set to 0.
    """
    model = worker.get_model()
    head_bias: Tensor | None = None

    def detached() -> Iterator[tuple[str, Tensor]]:
        nonlocal head_bias
        for name, weight in weights:
            if name.endswith("lm_head.bias"):
                head_bias = weight.detach().clone()
            yield name, weight.detach()

    try:
        worker.reload_weights(weights_iterator=detached())
    except BaseException:
        abort_reload(model, worker.model_config)
        raise
    if head_bias is not None:
        restore_head_bias(model, head_bias)
    unset = unset_parameters(model)
    # Parameters that the trainer never sends are zeroed at every weight sync, since vLLM's sleep
    # discards their values.
    for name in unset:
        model.get_parameter(name).detach().zero_()
    repack_weights(model)
    return unset


def restore_head_bias(model: Any, bias: Tensor) -> None:
    """Loads the output head's bias again if vLLM deleted it while reloading the weights.

    vLLM's transformers backend creates this bias only when its weight arrives. A reload deletes it
    again if the head is the last layer to complete, as happens with a padded vocabulary.
    """
    head = getattr(model, "lm_head", None)
    if head is not None and hasattr(head, "weight") and not hasattr(head, "bias"):
        model.load_weights([("lm_head.bias", bias)])


def unset_parameters(model: nn.Module) -> list[str]:
    """Returns the parameters that still had their dummy values after the first weight sync."""
    if not hasattr(model, UNSET):
        # This is empty if a server started with real weights from files instead of random (dummy)
        # weights.
        dummies = vars(model).pop(DUMMY_SAMPLES, {})
        samples = sample_values(model)
        names = sorted(dummies.keys() & samples.keys())
        setattr(model, UNSET, [name for name in names if torch.equal(dummies[name], samples[name])])
    return list(getattr(model, UNSET))


def abort_reload(model: nn.Module, model_config: Any) -> None:
    """Restores the old tensors of half-loaded layers after vLLM fails to reload weights.

    Completing these layers would need memory, and a lack of memory may be the cause of the failure.
    Layers that were already complete keep their new weights.
    """
    from vllm.model_executor.model_loader.reload.layerwise import (
        finalize_layerwise_reload,
        get_layerwise_info,
    )

    for layer in model.modules():
        get_layerwise_info(layer).load_numel = 0
    finalize_layerwise_reload(model, model_config)


def repack_weights(model: nn.Module) -> None:
    """Packs newly loaded weights for the CPU kernels.

    This covers the layers that vLLM 0.32.0 packs only at its start: experts, and output heads that
    are tied to the embedding.
    """
    for name, module in model.named_modules():
        layer: Any = module
        if name.endswith("lm_head") and hasattr(layer, "cpu_linear") and layer.weight.numel():
            from vllm.model_executor.layers.utils import dispatch_cpu_unquantized_gemm

            dispatch_cpu_unquantized_gemm(layer, remove_weight=False)
        kernel = getattr(getattr(layer, "quant_method", None), "moe_kernel", None)
        if kernel is not None and layer.w13_weight.device.type == "cpu":
            kernel.fused_experts.process_weights_after_loading(layer)
