"""Rollout steps with given rewards."""

import torch

from rlzoo.types import Rollouts
from tests.helpers.recorded import judged, recorded_rollouts


def step(*groups: list[float], seed: int = 0) -> Rollouts:
    """Rollouts with these rewards by group; each one's engine log-probs are its own index."""
    rollouts = recorded_rollouts(tuple(map(len, groups)), seed)
    judged(rollouts, [reward for group in groups for reward in group])
    rollouts.engine_logprobs = [
        torch.full_like(x, i) for i, x in enumerate(rollouts.engine_logprobs)
    ]
    return rollouts
