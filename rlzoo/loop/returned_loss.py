"""Corrects the gradients of all microbatches if a subclass's `training_step` changes the loss."""

from collections.abc import Iterable

import torch
from torch import Tensor


def follow_returned_loss(
    returned: Tensor | None, loss: Tensor, parameters: Iterable[Tensor]
) -> None:
    """Rescales the gradients of the microbatches whose backward pass has already run.

    A subclass may change the loss that `super().training_step` returns, but Lightning's backward
    pass reaches only the last microbatch. By the chain rule, the gradients of the earlier ones are
    multiplied by d(returned) / d(loss).

    Args:
        returned: [] what the subclass's `training_step` returned; None skips the update.
        loss: [] what rlzoo's `training_step` returned to the subclass.
    """
    derivative = None
    if returned is not None:
        (derivative,) = torch.autograd.grad(returned, loss, retain_graph=True, allow_unused=True)
    factor = 0.0 if derivative is None else float(derivative)
    for parameter in parameters:
        if parameter.grad is not None:
            parameter.grad.mul_(factor)
