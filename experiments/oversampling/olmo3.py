"""The method of open-instruct's scripts/train/olmo3/7b_rlzero_math.sh, on the tiny policy.

python -m experiments.oversampling.olmo3 [SETTING ...]
"""

import sys
from collections.abc import Sequence
from typing import Any

import rlzoo
from rlzoo.samplers import Dynamic, Observation
from rlzoo.types import Prompt

SOLVED_RATE = 0.9
SETTINGS = (
    "algo=grpo",
    "algo.scale_by_std=false",
    "algo.clip_high=0.272",
    "algo.dual_clip=null",
    "algo.tis_cap=2.0",
    "algo.updates=1",
    "sampler=experiments.oversampling.olmo3.SkipSolved",
    "max_staleness=4",
    "reward.truncated=drop",
    "datamodule.responses_per_prompt=16",
    "datamodule.responses_per_step=256",
)


class SkipSolved(Dynamic):
    """Fills each step with mixed groups, and skips the prompts that the policy has solved."""

    def __init__(self) -> None:
        super().__init__(oversample=True)
        self.solved: set[str] = set()

    def choose(self, prompts: Sequence[Prompt], count: int) -> Sequence[int]:
        return [i for i, prompt in enumerate(prompts) if prompt.id not in self.solved][:count]

    def observe(self, observation: Observation) -> None:
        super().observe(observation)
        for prompt_id, correct in zip(observation.prompt_ids, observation.correct, strict=True):
            if correct and sum(correct) >= SOLVED_RATE * len(correct):
                self.solved.add(prompt_id)

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"solved": sorted(self.solved)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self.solved = set(state["solved"])


if __name__ == "__main__":
    rlzoo.train(*SETTINGS, *sys.argv[1:])
