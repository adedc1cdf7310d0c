"""GRPO that writes variants of its questions and solves them, after SvS (arXiv:2508.14029).

    rlzoo run algo=examples.self_play.SelfPlay

Attempts at a variant are graded against the answer of its original question. Writing a variant
earns a reward if some attempts solve it and some fail. The example runs with the tiny policy, but
only a model that follows instructions can learn from it.
"""

from rlzoo import GRPO
from rlzoo.rollouts.extension import ResponseGenerator
from rlzoo.types import Rollouts

REWRITE = "{question} Do not solve this. Write another question with the same answer."
NUM_VARIANTS = 2
NUM_ATTEMPTS = 4


def no_reward(completions: list[str], **columns: object) -> list[float]:
    """Returns zeros as placeholder rewards for newly written questions.

    The real reward is set later, after the policy has tried to solve them.
    """
    return [0.0] * len(completions)


class SelfPlay(GRPO):
    def extend_rollouts(self, rollouts: Rollouts, generator: ResponseGenerator) -> Rollouts:
        solved = [rollouts.prompts[i] for i in rollouts.group_ids[rollouts.correct].unique()]
        requests = [
            generator.new_prompt(x, "rewrite", question=REWRITE.format(question=x.question))
            for x in solved
        ]
        written = generator.generate(requests, NUM_VARIANTS, reward=no_reward)

        variants = []
        for i, group in enumerate(written.group_ids.tolist()):
            question = generator.tokenizer.decode(written.responses[i], skip_special_tokens=True)
            variants.append(generator.new_prompt(solved[group], f"variant{i}", question=question))
        attempts = generator.generate(variants, NUM_ATTEMPTS)

        num_correct = attempts.group_ids[attempts.correct].bincount(minlength=len(variants))
        written.rewards = ((num_correct > 0) & (num_correct < NUM_ATTEMPTS)).float()
        return Rollouts.join([rollouts, written, attempts])
