"""Lets `engine=transformers` generate with the trainer's own weights for a 4-bit policy.

The engine's model has its own modules, since decoding needs a different attention and none of the
trainer's hooks. A frozen weight is copied only if the engine needs it in another dtype or on
another device, or to merge an adapter into a weight that is not in 4 bits.
"""

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import linear
from transformers import PreTrainedModel

from rlzoo.models.checks import inherit_checks
from rlzoo.models.loaded import weight_dtype
from rlzoo.models.lora.adapters import PolicyWeights, plain_name
from rlzoo.models.nesting import model_class
from rlzoo.models.quantization import (
    plain_config,
    quant_state,
    quantized_layers,
    quantized_linear,
    state_on,
)


class AdaptedLinear(nn.Module):
    """A 4-bit linear layer with a LoRA adapter.

    The adapter is not merged into the weight, since 4 bits cannot represent their sum.
    """

    weight: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.bias: Tensor | None = None
        self.state: Any = None  # the `quant_state` of the weight
        # The LoRA matrices A and B, with B already multiplied by the LoRA scale.
        self.adapter: tuple[Tensor, Tensor] | None = None

    def forward(self, x: Tensor) -> Tensor:
        output = quantized_linear(x, self.weight, self.state, self.bias)
        if self.adapter is None:
            return output
        a, b = self.adapter
        return output + linear(linear(x, a), b)


def empty_copy(policy: PreTrainedModel) -> PreTrainedModel:
    """Builds a copy of the policy on the meta device; `share_weights` adds weights later."""
    with torch.device("meta"):
        model: PreTrainedModel = model_class(policy)._from_config(
            plain_config(policy), dtype=weight_dtype(policy)
        )
    for name in quantized_layers(policy):
        model.set_submodule(plain_name(name), AdaptedLinear())
    inherit_checks(policy, model)
    model.eval()
    return model


@torch.no_grad()
def share_weights(
    model: PreTrainedModel, policy: PreTrainedModel, device: torch.device, dtype: torch.dtype | None
) -> None:
    """Shares the policy's frozen weights with `model`, and copies its LoRA adapters.

    `model` must come from `empty_copy`.

    Args:
        dtype: the dtype for the parameters that are not in 4 bits; None keeps their own.
    """
    weights = PolicyWeights.of(policy, device)
    # Keyed by the `id` of the policy's parameter, so that tied parameters stay tied.
    shared: dict[int, nn.Parameter] = {}
    for name, parameter in policy.named_parameters():
        if name not in weights.frozen:
            continue
        if quant_state(parameter) is None:
            data = weights.merged_weight(name).data.to(device, dtype)
        else:
            data = parameter.data.to(device)
            layer: Any = model.get_submodule(plain_name(name).removesuffix(".weight"))
            layer.state = state_on(parameter, device)
            layer.adapter = scaled_adapter(weights, name, dtype or weight_dtype(policy))
        shared[id(parameter)] = nn.Parameter(data, requires_grad=False)
    for name, parameter in policy.named_parameters(remove_duplicate=False):
        if id(parameter) in shared:
            set_tensor(model, plain_name(name), shared[id(parameter)])
    for name, buffer in policy.named_buffers(remove_duplicate=False):
        # The engine may have cast its own copy of the buffer. If so, that dtype is kept.
        own = model.get_buffer(name)
        set_tensor(model, name, buffer.data.to(device, buffer.dtype if own.is_meta else own.dtype))


def scaled_adapter(
    weights: PolicyWeights, name: str, dtype: torch.dtype
) -> tuple[Tensor, Tensor] | None:
    adapter = weights.adapter(name)
    if adapter is None:
        return None
    a, b = adapter
    return a.to(weights.device, dtype, copy=True), (weights.scale * b).to(weights.device, dtype)


def set_tensor(model: nn.Module, name: str, tensor: Tensor) -> None:
    owner, _, attribute = name.rpartition(".")
    setattr(model.get_submodule(owner), attribute, tensor)


def drop_adapters(model: nn.Module) -> None:
    """Frees the adapters and quantization states of the model's 4-bit layers."""
    for layer in model.modules():
        if isinstance(layer, AdaptedLinear):
            layer.state = None
            layer.adapter = None
