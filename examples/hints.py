"""GRPO with hints: rlzoo run algo=examples.hints.Hinted sampler=uniform

A question that no response solves gets a second group of responses, which continue from the first
half of its written solution. BREAD (arXiv:2506.17211) also searches for the best length of the
hint.
"""

from rlzoo import GRPO
from rlzoo.rollouts.extension import ResponseGenerator
from rlzoo.types import Rollouts


class Hinted(GRPO):
    def extend_rollouts(self, rollouts: Rollouts, generator: ResponseGenerator) -> Rollouts:
        solved = set(rollouts.group_ids[rollouts.correct].tolist())
        prompts = []
        hints = []
        for group, prompt in enumerate(rollouts.prompts):
            if prompt.solution and group not in solved:
                # A new prompt id forms a new group, so hinted responses are compared only with each
                # other.
                prompts.append(generator.new_prompt(prompt, "hint"))
                solution = generator.tokenizer.encode(prompt.solution, add_special_tokens=False)
                hints.append(solution[: min(len(solution), self.max_response_tokens) // 2])
        return Rollouts.join([rollouts, generator.generate(prompts, 4, prefixes=hints)])
