import torch
from torch import Tensor

from rlzoo.errors import UserError
from rlzoo.samplers.base import Uniform
from rlzoo.types import Rollouts
from rlzoo.utils.introspection import checks_arguments
from rlzoo.utils.values import AtLeast2


@checks_arguments
class PODS(Uniform):
    """Trains on the subset of each prompt's responses with the largest reward variance.

    This is PODS (arXiv:2504.13818). All prompts get the same number of responses.

    As in the paper, advantages are computed within the subset.

    Args:
        group_size: responses per prompt in the subset.
    """

    baseline = "kept"

    def __init__(self, group_size: AtLeast2 = 4) -> None:
        self.group_size = group_size

    def bounds(self, prompts: int, total: int) -> tuple[int, int]:
        least, most = super().bounds(prompts, total)
        if self.group_size >= most:
            raise UserError(
                f"sampler.group_size={self.group_size} has no effect: each prompt gets at most"
                f" {most} responses, so all of them would be used for training. Lower it, or raise"
                " datamodule.responses_per_prompt."
            )
        return least, most

    def keep(self, rollouts: Rollouts) -> Tensor:
        subset = torch.zeros(len(rollouts), dtype=torch.bool)
        for group in range(len(rollouts.prompts)):
            members = (rollouts.group_ids == group).nonzero()[:, 0]
            best = max_variance_subset(rollouts.rewards[members], self.group_size)
            subset[members[best]] = True
        return subset


def max_variance_subset(rewards: Tensor, size: int) -> Tensor:
    """Returns the indices of the subset of `size` rewards that has the largest variance.

    `rewards` is [n], and the result [size]. If n is smaller than `size`, all indices are returned.

    The best subset consists of some of the lowest and some of the highest rewards (PODS Theorem 1).
    Ties go to the most even split between the two ends.
    """
    n = len(rewards)
    order = rewards.argsort(stable=True)
    if n <= size:
        return order
    subsets = [torch.cat([order[:low], order[n - size + low :]]) for low in range(size + 1)]
    variances = [round(float(rewards[s].double().var(correction=0)), 12) for s in subsets]
    best = max(range(size + 1), key=lambda low: (variances[low], -abs(2 * low - size)))
    return subsets[best]
