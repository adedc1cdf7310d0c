"""Implements `lr="auto"`, which adapts the learning rate to reach a target KL per rollout step.

The change is KL(policy before || policy after) per token, and its target is a fraction of the
entropy. The KL grows with the square of the rate. So the rate starts low and jumps by the square
root of target / KL until the KL is near the target. After that it adapts slowly, since each
measured KL is noisy.

That does not hold for a policy that is nearly deterministic. Its softmax is saturated, so it has
hardly any gradient and shows hardly any KL, up to a rate that ruins it in one step. While a policy
is in that state, the rate can only fall.

A policy that learns only from a teacher overshoots if a step is larger than its distance from the
teacher. So its target is also at most a fraction of its KL from the teacher.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

# Imported only for type checking, so that importing this module does not load torch.
if TYPE_CHECKING:
    from rlzoo.types import OptimizerFactory

START_LR = 1e-6
# Sets the target KL of a rollout step: target KL / entropy = TARGET_SCALE / (response length *
# sqrt(step)). See `target_share`.
TARGET_SCALE = 1.5
TARGET_BOUNDS = (0.01, 0.25)
# The target KL is at most this fraction of the policy's KL from the teacher.
TEACHER_SHARE = 0.1
# The initial learning-rate search ends once the rate is within this factor of the ideal rate. The
# ideal rate is the one that would give the target KL.
NEAR = 2.0
# During the initial learning-rate search, a rollout step multiplies the rate by a factor within
# these bounds.
SEARCH_FACTORS = (0.2, 10.0)
# After the initial learning-rate search, a rollout step multiplies the rate by a factor within
# these bounds.
FOLLOW_FACTORS = (0.5, 1.3)
# While the measured KL is below the rounding noise, the initial search multiplies the learning rate
# by this factor in each step.
BLIND_FACTOR = 3.0
# Damps the learning-rate corrections after the initial search. If a factor c would give the target
# KL, the rate is multiplied by c ** FOLLOW_GAIN, clamped to `FOLLOW_FACTORS`.
FOLLOW_GAIN = 0.5
# A policy is nearly deterministic if a whole response has less entropy than this, in nats.
DETERMINISTIC_BELOW = 0.1
# If the policy is nearly deterministic, its entropy is clamped to this minimum when the target KL
# is computed. The unit is nats per token.
MIN_ENTROPY = 0.01


class PolicyChange(NamedTuple):
    """How much a rollout step changed the policy, measured in nats per token."""

    # KL from the policy before the step to the policy after it, with the rounding noise subtracted.
    kl: float
    entropy: float  # the policy's entropy before the step
    # The KL that floating-point rounding produces even if the weights do not change.
    rounding: float = 0.0
    is_deterministic: bool = False  # see `is_nearly_deterministic`
    # In distillation, the KL between policy and teacher before the rollout step. If the loss is
    # itself a divergence from the teacher, the field holds that divergence instead, averaged over
    # the step's updates. The value is infinite unless the teacher is the policy's only training
    # signal.
    teacher_kl: float = math.inf


def is_nearly_deterministic(response_entropy: float) -> bool:
    """Returns whether a policy gives the same response to a prompt at least nine times in ten.

    Args:
        response_entropy: summed over the tokens of a response, so that a long response with a
            single uncertain token does not count as certain.
    """
    return response_entropy < DETERMINISTIC_BELOW


def target_share(rollout_step: int, length: float) -> float:
    """Returns the target KL of a rollout step, as a fraction of the entropy.

    It falls with the length of a response, whose tokens all share one reward, and during a run,
    as ever more of a step's change is noise. The constants are fitted to small models
    (experiments/learning_rate).

    Args:
        rollout_step: counted from 1.
        length: mean tokens of a response.
    """
    return clamp(TARGET_SCALE / max(length, 1) / math.sqrt(rollout_step), *TARGET_BOUNDS)


def lr_correction(change: PolicyChange, share: float, schedule: float = 1.0) -> float:
    """Returns the factor by which to multiply the peak learning rate to reach the target KL.

    Args:
        share: see `target_share`.
        schedule: the mean rate of the step's updates over the peak rate.
    """
    target = min(share * change.entropy, TEACHER_SHARE * change.teacher_kl)
    target = max(target, change.rounding)  # A smaller KL cannot be measured.
    return schedule * math.sqrt(target / change.kl) if change.kl > 0 else math.inf


@dataclass
class AutoLR:
    """Adapts the peak learning rate, which a schedule then scales as usual."""

    lr: float = START_LR
    is_searching: bool = True
    # Counts the steps in which the learning rate was not allowed to rise, because the policy was
    # nearly deterministic.
    deterministic_steps: int = 0

    def update(self, change: PolicyChange, share: float, schedule: float) -> None:
        """Corrects the rate after a rollout step; see `lr_correction`."""
        if schedule == 0 or not math.isfinite(change.kl + change.entropy):
            return
        if change.is_deterministic:
            self.deterministic_steps += 1
            change = change._replace(entropy=max(change.entropy, MIN_ENTROPY))
            self.lr *= clamp(lr_correction(change, share, schedule), SEARCH_FACTORS[0], 1.0)
            return
        correction = lr_correction(change, share, schedule)
        if change.kl < change.rounding:
            # The KL is too small to measure, so raise the learning rate. After the initial search,
            # raise it less while the schedule is below its peak, as in a warm-up. The KL of such a
            # step says little about the peak learning rate.
            self.lr *= BLIND_FACTOR if self.is_searching else FOLLOW_FACTORS[1] ** schedule
        elif self.is_searching:
            self.lr *= clamp(correction, *SEARCH_FACTORS)
            self.is_searching = not 1 / NEAR <= correction <= NEAR
        else:
            self.lr *= clamp(correction**FOLLOW_GAIN, *FOLLOW_FACTORS)


def clamp(value: float, low: float, high: float) -> float:
    return min(max(value, low), high)


def has_auto_lr(optimizer: OptimizerFactory | None) -> bool:
    """Returns whether the optimizer factory is a `functools.partial` with `lr="auto"`.

    The command line passes the optimizer in this form.
    """
    return isinstance(optimizer, partial) and str(optimizer.keywords.get("lr")) == "auto"


def at_start_lr(optimizer: Any) -> Any:
    """Returns the optimizer factory with `START_LR` in place of `lr="auto"`."""
    if not has_auto_lr(optimizer):
        return optimizer
    return partial(optimizer.func, *optimizer.args, **optimizer.keywords | {"lr": START_LR})
