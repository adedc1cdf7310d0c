"""Samplers that generate a rollout step in rounds, until prompts have useful responses."""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from rlzoo.errors import UserError
from rlzoo.learning.requirements import learns_from
from rlzoo.rewards.base import ROUNDING
from rlzoo.samplers.base import (
    BoundedSampler,
    Observation,
    Sampler,
    Uniform,
    round_to_total,
    successes,
)
from rlzoo.samplers.hook_results import is_done
from rlzoo.types import Rollouts
from rlzoo.utils.introspection import checks_arguments
from rlzoo.utils.values import AtLeast1, AtLeast2

# The sampler estimates the share of groups that have both correct and wrong responses. Its counts
# decay by this factor in each rollout step, so the estimate reflects about the last three steps.
COUNT_DECAY = 0.7


@checks_arguments
class Dynamic(Uniform):
    """DAPO's dynamic sampling (arXiv:2503.14476 section 3.2), with equal group sizes.

    A prompt whose responses are all correct or all wrong is replaced by another prompt in the next
    round of the rollout step. Its responses still count as generated. If the reward does not judge
    correctness, a prompt is replaced if its rewards are all equal.

    Args:
        max_rounds: the maximum number of generation rounds in a rollout step. Prompts of the last
            round are not replaced.
        oversample: generates the replacements in advance, so that a step has a single round. Their
            number follows the recent fraction of mixed groups (those with both correct and wrong
            responses), up to `max_rounds` times the step's prompts in all. The first mixed groups
            in the order of the prompts train, however long their responses are.
    """

    replaces = True

    def __init__(self, max_rounds: AtLeast1 = 4, oversample: bool = False) -> None:
        if oversample and max_rounds == 1:
            raise UserError(
                "sampler.oversample=true can't sample extra prompts with sampler.max_rounds=1,"
                " because it samples at most max_rounds times the number of prompts per step. Set"
                " sampler.max_rounds=4."
            )
        self.oversample = oversample
        self.max_rounds = 1 if oversample else max_rounds
        if oversample:
            self.max_oversampling = max_rounds
            self.baseline = "kept"
        # The prompts whose responses in the last generation round were all correct or all wrong. If
        # the reward does not judge correctness, it holds the prompts whose rewards were all equal.
        self._unanimous: set[str] = set()
        # How many mixed groups (with both correct and wrong responses) a rollout step needs. This
        # is 0 until a step tries extra prompts, which happens with the `oversample` option.
        self._num_needed = 0
        # Decayed counts of the mixed groups (with both correct and wrong responses) and of all
        # groups. The initial values make the first step expect half of the groups to be mixed.
        self._num_mixed = 1.0
        self._num_observed = 2.0

    def bounds(self, prompts: int, total: int) -> tuple[int, int]:
        if self.oversample and total <= prompts:
            raise UserError(
                "sampler.oversample=true only trains on groups with mixed rewards, which is"
                " impossible with datamodule.responses_per_prompt=1. Set it to at least 2."
            )
        return super().bounds(prompts, total)

    def num_spare_prompts(self, num_prompts: int) -> int:
        """Returns how many extra prompts to try, aiming at `num_prompts` usable groups.

        A group is usable if it is mixed, with both correct and wrong responses.

        The number of prompts that this takes has a negative binomial distribution. A step uses its
        mean plus one standard deviation.
        """
        self._num_needed = num_prompts
        share = max(self._num_mixed / self._num_observed, 1 / self.max_oversampling)
        mean = num_prompts / share
        std = math.sqrt(num_prompts * (1 - share)) / share
        return round(mean + std) - num_prompts

    @learns_from("groups")
    def observe(self, observation: Observation) -> None:
        is_mixed = self._mixed_mask(observation)
        groups = zip(observation.prompt_ids, is_mixed, strict=True)
        self._unanimous = {prompt_id for prompt_id, mixed in groups if not mixed}
        self._num_mixed = COUNT_DECAY * self._num_mixed + sum(is_mixed)
        self._num_observed = COUNT_DECAY * self._num_observed + len(is_mixed)

    def _mixed_mask(self, observation: Observation) -> list[bool]:
        if not observation.has_verdicts:
            return [len(x) > 1 and max(x) - min(x) > ROUNDING for x in observation.rewards]
        return [any(correct) and not all(correct) for correct in observation.correct]

    def done(self, prompt_id: str) -> bool:
        return prompt_id not in self._unanimous

    def keep(self, rollouts: Rollouts) -> Tensor | None:
        if not self._num_needed:
            return None
        is_mixed = torch.tensor([is_done(self, prompt) for prompt in rollouts.prompts])
        is_kept = is_mixed & (is_mixed.cumsum(0) <= self._num_needed)
        return is_kept[rollouts.group_ids]

    def metrics(self, observation: Observation) -> dict[str, float]:
        columns = super().metrics(observation)
        if self._num_needed:
            columns["plan/filled"] = sum(self._mixed_mask(observation)) / self._num_needed
        return columns

    def state_dict(self) -> dict[str, Any]:
        if not self.oversample:
            return {}
        return {
            "num_needed": self._num_needed,
            "num_mixed": self._num_mixed,
            "num_observed": self._num_observed,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self.oversample:
            state = Dynamic.state_dict(self) | state
            self._num_needed = state["num_needed"]
            self._num_mixed = state["num_mixed"]
            self._num_observed = state["num_observed"]


@checks_arguments
class Speed(BoundedSampler):
    """Tries each prompt with a few responses, and generates more if only some are correct.

    This is SPEED (arXiv:2506.09016).

    Prompts whose screening responses are all correct or all wrong do not train.
    `datamodule.responses_per_prompt` is the mean over all screened prompts: lower it to screen more
    prompts than uniform budgets would use.

    Args:
        first: responses per prompt in the screening.
        n_max: maximum rollouts per prompt. Responses above it are not generated.
    """

    per_step = True
    max_rounds = 2
    least_key = "first"

    def __init__(self, first: AtLeast2 = 4, n_max: AtLeast1 | None = 32) -> None:
        super().__init__(first, n_max)
        # The prompts of this rollout step that have both correct and wrong responses.
        self._mixed: set[str] = set()

    def allocate(self, prompt_ids: Sequence[str], total: int, round_: int = 0) -> list[int]:
        if round_ == 0:
            self._mixed = set()
            return [self.n_min] * len(prompt_ids)
        limit = total if self.n_max is None else (self.n_max - self.n_min) * len(prompt_ids)
        return round_to_total(np.ones(len(prompt_ids)), min(total, limit))

    @learns_from("verdicts")
    def observe(self, observation: Observation) -> None:
        groups = zip(observation.prompt_ids, observation.correct, strict=True)
        self._mixed |= {i for i, correct in groups if any(correct) and not all(correct)}

    def done(self, prompt_id: str) -> bool:
        return prompt_id not in self._mixed

    def keep(self, rollouts: Rollouts) -> Tensor:
        mixed = torch.tensor([prompt.id in self._mixed for prompt in rollouts.prompts])
        return mixed[rollouts.group_ids]


@checks_arguments
class ReinforceAda(Sampler):
    """Generates in rounds until a prompt has enough correct and wrong responses.

    This is Reinforce-Ada (arXiv:2510.04996).

    `group_size` responses of each prompt train, half of them correct if possible. Their advantages
    compare them with all responses to the prompt. The budget that finished prompts leave unused
    goes to the other prompts. Responses that no prompt needs are not generated.

    Args:
        until: when a prompt is finished. `balance` needs half a group of correct and half a group
            of wrong responses; `positive` needs one correct response.
        group_size: responses per prompt that train.
        per_round: responses per prompt and round.
        max_rounds: the maximum number of generation rounds in a rollout step.
    """

    per_step = True
    least_key = "per_round"

    def __init__(
        self,
        until: Literal["balance", "positive"] = "balance",
        group_size: AtLeast2 = 4,
        per_round: AtLeast1 = 4,
        max_rounds: AtLeast1 = 8,
    ) -> None:
        self.until = until
        self.group_size = group_size
        self.per_round = per_round
        self.max_rounds = max_rounds
        # Each prompt's numbers of correct and of wrong responses in this rollout step.
        self._correct = Counter[str]()
        self._wrong = Counter[str]()

    def bounds(self, prompts: int, total: int) -> tuple[int, int]:
        if self.per_round * prompts > total:
            raise UserError(
                f"sampler.per_round={self.per_round} is too large: a rollout step has"
                f" {total} responses for {prompts} prompts. Lower it, or raise"
                " datamodule.responses_per_prompt."
            )
        if self.max_rounds == 1 and self.per_round * prompts < total:
            raise UserError(
                f"sampler.max_rounds=1 generates only {self.per_round * prompts} of the {total}"
                " responses of a rollout step. Raise it, or set sampler.per_round to"
                " datamodule.responses_per_prompt."
            )
        return self.per_round, min(total, self.per_round * self.max_rounds)

    def allocate(self, prompt_ids: Sequence[str], total: int, round_: int = 0) -> list[int]:
        if round_ == 0:
            self._correct = Counter()
            self._wrong = Counter()
        responses = min(total, self.per_round * len(prompt_ids))
        return round_to_total(np.ones(len(prompt_ids)), responses)

    @learns_from("verdicts")
    def observe(self, observation: Observation) -> None:
        for prompt_id, correct in zip(observation.prompt_ids, observation.correct, strict=True):
            self._correct[prompt_id] += sum(correct)
            self._wrong[prompt_id] += len(correct) - sum(correct)

    def done(self, prompt_id: str) -> bool:
        correct = self._correct[prompt_id]
        wrong = self._wrong[prompt_id]
        if self.until == "positive":
            return correct > 0
        return min(correct, wrong) >= self.group_size // 2

    def keep(self, rollouts: Rollouts) -> Tensor:
        return balanced_subset(successes(rollouts), rollouts.group_ids, self.group_size)


def balanced_subset(correct: Tensor, group_ids: Tensor, size: int) -> Tensor:
    """Returns an [N] mask of `size` responses per group, half of them correct if possible.

    It takes the first correct and the first wrong responses.
    """
    subset = torch.zeros_like(correct)
    for group in group_ids.unique():
        members = (group_ids == group).nonzero()[:, 0]
        right = members[correct[members]]
        wrong = members[~correct[members]]
        num_right = max(min(len(right), size // 2), size - len(wrong))
        subset[right[:num_right]] = True
        subset[wrong[: size - num_right]] = True
    return subset
