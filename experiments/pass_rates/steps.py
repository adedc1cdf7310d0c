"""Measures what a simulated rollout step costs, and how much signal it gives."""

from dataclasses import dataclass

import numpy as np

from rlzoo.testing.samplers.simulation import SimulatedPolicy, SimulatedRun
from rlzoo.types import Rollouts


@dataclass
class StepResult:
    """What a rollout step has cost and gained.

    Attributes:
        tokens: all that were generated, also for pilots and discarded responses.
        mixed_groups: the groups with an advantage that is not 0.
        signal: the squared signal-to-noise ratio of the gradient.
        rows: of the questions that had responses to train on, mixed or not.
    """

    tokens: int
    mixed_groups: int
    signal: float
    rows: np.ndarray


def measure_step(run: SimulatedRun, policy: SimulatedPolicy) -> StepResult:
    """Generates the run's next step, and returns its costs and gains."""
    earlier_tokens = run.ledger.tokens
    rollouts = run.step()
    assert rollouts.selected is not None
    rows = policy.rows(rollouts.prompts)[rollouts.group_ids.numpy()]  # [N]
    advantages = weighted_advantages(rollouts)
    centered_rewards = rollouts.rewards.numpy() - policy.pass_rates[rows]
    return StepResult(
        tokens=run.ledger.tokens - earlier_tokens,
        mixed_groups=len(np.unique(rows[advantages != 0])),
        signal=squared_signal_to_noise(advantages, centered_rewards),
        rows=np.unique(rows[rollouts.selected.numpy()]),
    )


def weighted_advantages(rollouts: Rollouts) -> np.ndarray:
    """Returns the [N] advantages r - mean, times the sampler's weights."""
    assert rollouts.baseline_mask is not None and rollouts.weights is not None
    group_ids = rollouts.group_ids.numpy()
    rewards = rollouts.rewards.numpy()
    in_baseline = rollouts.baseline_mask.numpy()
    sizes = np.bincount(group_ids, in_baseline).clip(min=1)
    means = np.bincount(group_ids, rewards * in_baseline) / sizes
    return np.asarray((rewards - means[group_ids]) * rollouts.weights.numpy())


def squared_signal_to_noise(advantages: np.ndarray, centered_rewards: np.ndarray) -> float:
    """Returns (sum of A (r - p))^2 / sum of A^2, for [N] advantages A and rewards r of rate p.

    The gradients of all responses are taken to have one norm, and a component in proportion to
    r - p that raises the pass rate. For plain groups of n, the expected result is the sum of
    (n - 1) p (1 - p), as in docs/formulas.md 9.6.
    """
    noise = advantages @ advantages
    return float((advantages @ centered_rewards) ** 2 / noise) if noise else 0.0
