"""An algorithm with both a critic and `extend_rollouts`."""

from rlzoo.algos import PPO
from rlzoo.types import Rollouts


class BranchingPPO(PPO):
    """Adds one continuation of the first token of a response. So one rank has no request."""

    def extend_rollouts(self, rollouts, generator):
        prompt = rollouts.prompts[rollouts.group_ids[0]]
        branch = generator.generate([prompt], 1, prefixes=[rollouts.responses[0][:1]])
        return Rollouts.join([rollouts, branch])
