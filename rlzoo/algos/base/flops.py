"""Counts the FLOPs of an algorithm's updates."""

from torch import Tensor

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.learning.microbatching import trained_lengths
from rlzoo.models.flops import policy_flops, trunk_flops
from rlzoo.models.vocabulary import backbone_of
from rlzoo.types import Rollouts


def training_flops(algo: PolicyAlgorithm, rollouts: Rollouts) -> float | None:
    """Returns the training FLOPs of one rollout step, summed over all ranks.

    Returns None for an architecture that `trunk_flops` cannot count, such as a mixture of experts.
    """
    lengths, responses = trained_lengths(rollouts.with_stored or rollouts)
    flops = pass_flops(algo, lengths, responses)
    if flops is None or not len(lengths):
        return flops
    return flops * (algo.passes - rollouts.shared_tokens / float(lengths.sum()))


def pass_flops(algo: PolicyAlgorithm, lengths: Tensor, responses: Tensor) -> float | None:
    """Returns the FLOPs of one training pass of the policy and any separate critic.

    See `policy_flops`.
    """
    flops = policy_flops(algo.policy, lengths, responses)
    if flops is None or not algo.traits.has_separate_critic:
        return flops
    return flops + (trunk_flops(backbone_of(algo.policy), lengths) or 0.0)
