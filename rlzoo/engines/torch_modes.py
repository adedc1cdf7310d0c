"""Shields an inference engine from the PyTorch modes that its caller has turned on."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch


@contextmanager
def plain_torch_mode(device: torch.device) -> Iterator[None]:
    """Turns off autocast, inference mode and a default dtype, as set by Lightning's validation.

    An engine keeps the tensors that it computes at its start: under autocast, vLLM's rotary table
    would be rounded to bfloat16. It also keeps the weights that it receives, and inference mode
    would make them read-only.
    """
    dtype = torch.get_default_dtype()
    torch.set_default_dtype(torch.float32)
    try:
        with torch.inference_mode(False), torch.autocast(device.type, enabled=False):
            yield
    finally:
        torch.set_default_dtype(dtype)
