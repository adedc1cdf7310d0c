"""Finds the transformers model inside the wrappers of peft and `torch.compile`."""

import sys
from typing import Any

from torch import nn


def is_peft(value: object, class_name: str) -> bool:
    """Returns whether a value is an instance of a class of peft, without importing peft."""
    peft = sys.modules.get("peft")
    return peft is not None and isinstance(value, getattr(peft, class_name))


def without_compile(model: nn.Module) -> nn.Module:
    """Returns the model that `torch.compile` has wrapped, or else `model` itself."""
    return model._modules.get("_orig_mod") or model


def inner_model(model: nn.Module) -> Any:
    """Returns the transformers model inside any wrappers. It keeps its adapters."""
    model = without_compile(model)
    wrapper: Any = model
    return wrapper.get_base_model() if is_peft(model, "PeftModel") else model
