"""Keeps a merged LoRA update when a model is stored, or computes, in half precision.

Merged weights are float32, and usually lie very close to the base model's half-precision values.
Rounding to the nearest value would restore the base model, so they are rounded stochastically.
Mixed precision rounds the weights in every pass. They are therefore rounded once in advance, and
stay float32.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.models.dequantization import convert_weights
from rlzoo.models.gather import HALF
from rlzoo.models.lora.merging import rounded

# The dtype in which the model that is being loaded will compute, or None for that of its weights.
compute_dtype = ContextVar[torch.dtype | None]("compute_dtype", default=None)


@contextmanager
def computing_in(dtype: torch.dtype | None) -> Iterator[None]:
    """Sets `compute_dtype` for the models that are loaded inside the context."""
    token = compute_dtype.set(dtype)
    try:
        yield
    finally:
        compute_dtype.reset(token)


def rounding_dtype(dtype: torch.dtype | str) -> torch.dtype | None:
    """Returns the half precision to which weights in `dtype` get rounded, or None."""
    if not isinstance(dtype, torch.dtype):
        return None
    return dtype if dtype in HALF else compute_dtype.get()


def round_merged(name: str, weight: Tensor, dtype: torch.dtype) -> Tensor:
    """Converts a merged weight to `dtype`. Only matrices have adapters, so others are unchanged."""
    half = rounding_dtype(dtype)
    if half is None or weight.dtype != torch.float32 or weight.dim() < 2:
        return weight
    return rounded(weight, half, name).to(dtype)


def round_in_place(model: PreTrainedModel, dtype: torch.dtype) -> None:
    for name, weight in model.named_parameters():
        weight.data = round_merged(name, weight.data, dtype)


def read_merged(
    read: Callable[..., PreTrainedModel], dtype: torch.dtype, **options: Any
) -> PreTrainedModel:
    """Loads a model whose files have merged adapters. transformers memory-maps its weights."""
    model = read(dtype=torch.float32, **options)
    round_in_place(model, dtype)
    convert_weights(model, dtype)
    return model
