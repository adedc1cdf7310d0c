"""Calls a sampler as a run does, with a `RecordedPolicy` in place of the inference engine."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import pandas as pd
import torch

from experiments.pass_rates.policy import RecordedPolicy
from rlzoo.data.order import PromptOrder
from rlzoo.logs.limits import pilot_reuse
from rlzoo.samplers import Observation, Sampler
from rlzoo.types import Prompt, Rollouts


@dataclass
class StepResult:
    """What a rollout step has cost and gained.

    Attributes:
        tokens, responses: all that were generated, also pilots and discarded ones.
        mixed_groups: the groups with an advantage that is not 0.
        signal: the squared signal-to-noise ratio of the gradient.
        rows: of the questions that had responses to train on, mixed or not.
    """

    tokens: int
    responses: int
    mixed_groups: int
    signal: float
    rows: np.ndarray


class Replay:
    """The rollout steps of one sampler. Budgets are set in every step. A prompt's id is its row."""

    def __init__(
        self, policy: RecordedPolicy, sampler: Sampler, order: PromptOrder, num_prompts: int
    ) -> None:
        self.policy = policy
        self.sampler = sampler
        self.order = order
        self.num_prompts = num_prompts
        self.num_responses = num_prompts * order.responses_per_prompt
        self.rollout_step = 0
        self.generated = list[np.ndarray]()  # This holds the responses of the current step.
        sampler.bounds(self.num_prompts, self.num_responses)

    def step(self) -> StepResult:
        self.generated = []
        prompts = [*self.order.next_prompts(self.num_prompts, self.sampler).values()]
        prompts, first_round = self.first_round(prompts)
        responses = np.concatenate([first_round, *self.further_rounds(prompts, len(first_round))])
        group_ids, rows = pd.factorize(responses["row"])
        by_group = np.argsort(group_ids, kind="stable")
        responses = responses[by_group]
        rollouts = self.as_rollouts(rows, group_ids[by_group], responses["correct"])
        is_kept, advantages = weighted_advantages(self.sampler, rollouts)
        generated = np.concatenate(self.generated)
        self.rollout_step += 1
        return StepResult(
            tokens=int(generated["length"].sum()),
            responses=len(generated),
            mixed_groups=len(np.unique(responses["row"][advantages != 0])),
            signal=squared_signal_to_noise(advantages, responses["correct"] - responses["rate"]),
            rows=np.unique(responses["row"][is_kept]),
        )

    def first_round(self, prompts: list[Prompt]) -> tuple[list[Prompt], np.ndarray]:
        """Returns the prompts with any spare ones, and their responses with the reused pilots."""
        sampler = self.sampler
        pilots = self.generate(prompts, [sampler.pilots] * len(prompts), are_pilots=True)
        budgets = sampler.allocate([prompt.id for prompt in prompts], self.num_responses)
        num_reused = np.minimum(budgets, sampler.pilots if pilot_reuse(sampler, None) else 0)
        is_reused = np.arange(sampler.pilots) < num_reused[:, None]  # [P, pilots]
        spare = self.spare_prompts(prompts)
        new_budgets = [*(budgets - num_reused), *[self.order.responses_per_prompt] * len(spare)]
        new = self.generate(prompts + spare, new_budgets)
        return prompts + spare, np.concatenate([pilots[is_reused.ravel()], new])

    def spare_prompts(self, prompts: list[Prompt]) -> list[Prompt]:
        limit = (self.sampler.max_oversampling - 1) * len(prompts)
        if not limit:
            return []
        count = min(self.sampler.num_spare_prompts(len(prompts)), limit)
        used = {prompt.id for prompt in prompts}
        return self.order.others(used, [None] * count, self.rollout_step, self.sampler)

    def further_rounds(self, prompts: list[Prompt], num_first: int) -> list[np.ndarray]:
        """Returns the responses of each round that follows the first `num_first` responses."""
        sampler = self.sampler
        rounds = []
        remaining = self.num_responses - num_first
        used = set[str]()
        for round_ in range(1, sampler.max_rounds):
            used |= {prompt.id for prompt in prompts}
            prompts = [prompt for prompt in prompts if not sampler.done(prompt.id)]
            if sampler.replaces:
                prompts = self.order.others(used, [None] * len(prompts), self.rollout_step)
                remaining = len(prompts) * self.order.responses_per_prompt
            if not prompts or remaining <= 0:
                break
            budgets = sampler.allocate([prompt.id for prompt in prompts], remaining, round_)
            rounds.append(self.generate(prompts, budgets))
            remaining -= sum(budgets)
        return rounds

    def generate(
        self, prompts: list[Prompt], budgets: Sequence[int], are_pilots: bool = False
    ) -> np.ndarray:
        """Returns new responses, and passes their results to the sampler."""
        responses = self.policy.respond([int(prompt.id) for prompt in prompts], budgets)
        self.generated.append(responses)
        if are_pilots and not len(responses):
            return responses
        correct = split_groups(responses["correct"], budgets)
        has_norms = self.sampler.needs == "norms" and (are_pilots or not self.sampler.pilots)
        observation = Observation(
            prompt_ids=[prompt.id for prompt in prompts],
            correct=correct,
            # The records have no gradient norms, so every correct response gets the norm 1.
            grad_norms=[float(any(group)) for group in correct] if has_norms else None,
            rewards=correct,
            lengths=split_groups(responses["length"], budgets),
            rollout_step=self.rollout_step,
            pilots=are_pilots,
            prompts=prompts,
        )
        self.sampler.observe(observation)
        return responses

    def as_rollouts(
        self, rows: np.ndarray, group_ids: np.ndarray, is_correct: np.ndarray
    ) -> Rollouts:
        """Returns what `keep` and `weigh` get. The responses have no tokens."""
        correct = torch.from_numpy(is_correct.copy())
        no_tokens = [torch.zeros(0)] * len(correct)
        return Rollouts(
            prompts=[*self.order.take(rows).values()],
            group_ids=torch.from_numpy(group_ids),
            responses=no_tokens,
            engine_logprobs=no_tokens,
            truncated=torch.zeros_like(correct),
            rewards=correct.float(),
            verdicts=correct.to(torch.int8),
            policy_version=self.rollout_step,
            rollout_step=self.rollout_step,
        )


def split_groups(values: np.ndarray, sizes: Sequence[int]) -> list[list[int]]:
    flat = values.tolist()
    return [flat[start:end] for start, end in pairwise([0, *np.cumsum(sizes).tolist()])]


def weighted_advantages(sampler: Sampler, rollouts: Rollouts) -> tuple[np.ndarray, np.ndarray]:
    """Returns [N] bool, the responses that train, and their [N] weighted advantages r - mean."""
    selected = sampler.keep(rollouts)
    rollouts.selected = (
        torch.ones(len(rollouts), dtype=torch.bool) if selected is None else selected
    )
    is_kept = rollouts.selected.numpy()
    group_ids = rollouts.group_ids.numpy()
    rewards = rollouts.rewards.numpy()
    in_baseline = is_kept | (sampler.baseline == "drawn")
    sizes = np.bincount(group_ids, in_baseline).clip(min=1)
    means = np.bincount(group_ids, rewards * in_baseline) / sizes
    advantages = (rewards - means[group_ids]) * is_kept
    weights = sampler.weigh(rollouts)
    return is_kept, advantages if weights is None else advantages * weights.numpy()


def squared_signal_to_noise(advantages: np.ndarray, centered_rewards: np.ndarray) -> float:
    """Returns (sum of A (r - p))^2 / sum of A^2, for [N] advantages A and rewards r of rate p.

    The gradients of all responses are taken to have one norm, and a component in proportion to
    r - p that raises the pass rate. For plain groups of n, the expected result is the sum of
    (n - 1) p (1 - p), as in docs/formulas.md 9.6.
    """
    noise = advantages @ advantages
    return float((advantages @ centered_rewards) ** 2 / noise) if noise else 0.0
