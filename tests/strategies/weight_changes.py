"""Compares what updates have done."""

import torch
from torch import Tensor

from tests.conftest import make_tiny_model
from tests.strategies.steps import (
    Case,
    make_family,
)


def moved(found: dict[str, Tensor], case: Case) -> Tensor:
    """What the update added to the weights, all in one vector."""
    model = make_family(case.family) if case.family else make_tiny_model(spread=0.1, tied=case.tied)
    policy = dict(model.named_parameters())
    return torch.cat([(found[name] - start).flatten() for name, start in policy.items()]).detach()
