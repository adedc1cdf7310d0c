"""Moves a model that may have layers in 4 bits to the simulated GPU."""

import torch

from rlzoo.models.quantization import quantized_layers, state_on


def to_gpu(policy):
    """A simulated tensor cannot be a `Params4bit`, so a plain parameter gets its state."""
    states = {}
    for layer in quantized_layers(policy).values():
        states[layer] = state_on(layer.weight, torch.device("cuda"))
        layer.weight = torch.nn.Parameter(layer.weight.data, requires_grad=False)
    policy.cuda()
    for layer, state in states.items():
        layer.weight.quant_state = state
    return policy
