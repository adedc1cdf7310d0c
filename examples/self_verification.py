"""GRPO that also learns to check its responses, after RISE (arXiv:2505.13445).

    rlzoo run algo=examples.self_verification.SelfVerifying

One response to each question becomes a new question that asks whether the response is correct. Its
reference answer is the verifier's verdict. The example runs with the tiny policy, but only a model
that follows instructions can learn from it.
"""

from rlzoo import GRPO
from rlzoo.rollouts.extension import ResponseGenerator
from rlzoo.types import Rollouts

CHECK = "{question} Proposed solution: {response} Answer 1 if it is correct, else 0."


class SelfVerifying(GRPO):
    def extend_rollouts(self, rollouts: Rollouts, generator: ResponseGenerator) -> Rollouts:
        graded = rollouts.included()
        last_responses = {group: i for i, group in enumerate(graded.group_ids.tolist())}
        checks = []
        for group, i in last_responses.items():
            prompt = graded.prompts[group]
            response = generator.tokenizer.decode(graded.responses[i], skip_special_tokens=True)
            question = CHECK.format(question=prompt.question, response=response)
            verdict = "1" if graded.correct[i] else "0"
            checks.append(generator.new_prompt(prompt, "check", question=question, answer=verdict))
        return Rollouts.join([rollouts, generator.generate(checks, 4)])
