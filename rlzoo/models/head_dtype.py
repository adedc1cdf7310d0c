"""Applies an algorithm's `head_dtype` (the output head's precision) to all its models."""

from typing import Protocol

import torch
from lightning import Trainer
from transformers import PreTrainedModel

from rlzoo.models.fast_paths import is_language_model
from rlzoo.models.frozen import FrozenModels
from rlzoo.models.vocabulary import use_float32_output, wants_float32_head


class ModelOwner(Protocol):
    """The attributes of a `PolicyAlgorithm` that this module reads."""

    head_dtype: str
    is_built: bool
    policy: PreTrainedModel
    frozen: FrozenModels
    _trainer: Trainer | None

    @property
    def device(self) -> torch.device: ...


def has_float32_head(algo: ModelOwner) -> bool:
    """Returns whether `head_dtype` resolves to float32 on the Trainer's device.

    The models may not have been moved to that device yet.
    """
    strategy = getattr(algo._trainer, "strategy", None)
    device = getattr(strategy, "root_device", algo.device)
    return wants_float32_head(algo.head_dtype, on_gpu=device.type == "cuda")


def apply_head_dtype(algo: ModelOwner) -> None:
    """Applies `head_dtype` to the policy and the frozen models, if they are built."""
    if not algo.is_built:
        return
    for model in filter(is_language_model, (algo.policy, *algo.frozen.values())):
        use_float32_output(model.get_output_embeddings(), has_float32_head(algo))
