"""Stops a user's own optimizer if half-precision weights would round its updates away.

The user's code owns the weights and the optimizer's state, so rlzoo can't convert them. It may also
only sample from the model. The check therefore waits for the first optimizer step.
"""

from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from rlzoo.learning.optimization import MAX_LOST, peak_lr
from rlzoo.models.gather import HALF, lost_update_fraction
from rlzoo.models.rounding import fail_check


def check_first_update(policy: nn.Module) -> RemovableHandle | None:
    """Checks the next optimizer step on the policy's half-precision weights, if it has any.

    Returns:
        A handle that cancels the check.
    """
    half = {id(x) for x in policy.parameters() if x.requires_grad and x.dtype in HALF}
    if not half:
        return None

    def check(optimizer: Optimizer, *_: Any) -> None:
        for group in optimizer.param_groups:
            weights = [weight for weight in group["params"] if id(weight) in half]
            lr = peak_lr(group) if weights and group.get("lr") is not None else 0
            if not lr:
                continue
            # The hook can't be removed here, since torch is iterating over the hooks.
            half.difference_update(map(id, weights))
            if (lost := lost_update_fraction(weights, lr)) > MAX_LOST:
                dtype = str(weights[0].dtype).removeprefix("torch.")
                fail_check(
                    f"The policy's weights are {dtype}, so updates with lr={lr:g} are rounded to 0"
                    f" for {lost:.0%} of them. Load the model with dtype=torch.float32, or train a"
                    " LoRA adapter."
                )

    handle = register_optimizer_step_pre_hook(check)
    return handle
