"""Counts the FLOPs of an algorithm's updates."""

from rlzoo.algos.base import PolicyAlgorithm
from rlzoo.compatibility.moved_methods import honors_override
from rlzoo.learning.microbatching import trained_lengths
from rlzoo.types import Rollouts


@honors_override("training_flops")
def training_flops(algo: PolicyAlgorithm, rollouts: Rollouts) -> float | None:
    """FLOPs of a rollout step's updates over all ranks; None if unknown for this model."""
    lengths, responses = trained_lengths(rollouts.with_stored or rollouts)
    flops = algo.pass_flops(lengths, responses)
    if flops is None or not len(lengths):
        return flops
    return flops * (algo.passes - rollouts.shared_tokens / float(lengths.sum()))
