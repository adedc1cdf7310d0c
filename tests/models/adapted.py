"""Policies whose adapters have an effect, and their log-probs."""

import torch

from rlzoo.engines.diagnosis.causes import probe_sequences
from rlzoo.models.logprobs import sequence_logprobs
from rlzoo.models.lora.adapters import is_adapter

CPU = torch.device("cpu")


def stirred(policy):
    """The policy, adapters moved off the zero change that they start as."""
    generator = torch.Generator().manual_seed(0)
    for name, parameter in policy.named_parameters():
        if is_adapter(name):
            parameter.data.normal_(0.0, 0.1, generator=generator)
    return policy.eval()


def scores(policy) -> torch.Tensor:
    return torch.cat(sequence_logprobs(policy, probe_sequences(policy), CPU))
