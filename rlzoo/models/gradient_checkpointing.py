"""Controls a model's gradient checkpointing in every supported version of transformers.

Newer versions call it activation checkpointing, and warn when the older names are used.
"""

from typing import Any

from transformers import PreTrainedModel


def enable_checkpointing(model: PreTrainedModel, options: dict[str, Any] | None = None) -> None:
    """Turns on gradient checkpointing.

    Args:
        options: arguments for `torch.utils.checkpoint.checkpoint`. None keeps the defaults.
    """
    if hasattr(model, "activation_checkpointing_enable"):
        model.activation_checkpointing_enable(options)
    else:
        model.gradient_checkpointing_enable(options)


def is_checkpointing(model: PreTrainedModel) -> bool:
    """Returns whether gradient checkpointing is on."""
    if hasattr(model, "is_activation_checkpointing"):
        return bool(model.is_activation_checkpointing)
    return bool(model.is_gradient_checkpointing)
