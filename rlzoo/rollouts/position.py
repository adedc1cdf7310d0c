"""The position of a run in its data: the prompts that have budgets, and those that are next."""

import math
from collections.abc import Sequence
from itertools import cycle, islice

from transformers import PreTrainedTokenizerBase

from rlzoo.data.order import PromptOrder
from rlzoo.errors import UserError
from rlzoo.models.loading import check_prompts, limits_of
from rlzoo.samplers.base import Sampler
from rlzoo.types import Prompt

NUM_CHECKED = 1024  # prompts whose tokens are checked at the start; others when they are used


class BudgetPosition:
    """The part of `RolloutDataModule` that hands out prompts by their budgets.

    An allocation is the budgets that the sampler sets at once, for one or several rollout steps.
    """

    tokenizer: PreTrainedTokenizerBase
    sampler: Sampler
    order: PromptOrder
    num_train: int
    responses_per_prompt: int
    responses_per_step: int
    steps_per_epoch: int
    steps_per_allocation: int
    prompts_per_allocation: int
    responses_per_allocation: int
    rollout_step: int = 0  # steps whose training has begun
    steps_ahead: int = 0  # further ones whose prompts are handed out
    budgets: dict[str, int] | None = None
    next_prompt: int = 0  # index in `allocation_prompts`
    drawn: int = 0  # responses of the allocation that were generated

    # Prompts

    def allocation_prompts(self) -> list[Prompt]:
        """The prompts of the current allocation, in the order of sampling."""
        if self.order.chosen.allocation_index != self.allocation_index:
            self.order.advance(self.allocation_index, self.prompts_per_allocation, self.sampler)
            if self.num_train > NUM_CHECKED:  # else `setup` has checked all
                check_prompts(limits_of(self.tokenizer), self.order.chosen.prompts)
        return self.order.chosen.prompts

    def others(self, used: set[str], sources: Sequence[str | None]) -> list[Prompt]:
        """Replacements for prompts of these sources, whose ids are not in `used`; maybe fewer."""
        return self.order.others(used, sources, self.rollout_step)

    def spare_prompts(self, prompts: Sequence[Prompt]) -> list[Prompt]:
        """The prompts that the sampler adds to those of the upcoming step, from the same sources.
        They do not move the position in the data."""
        sampler = self.sampler
        if sampler.max_oversampling == 1:
            return []
        num_prompts = math.ceil(self.responses_per_step / self.responses_per_prompt)
        limit = (sampler.max_oversampling - 1) * num_prompts
        count = min(sampler.num_spare_prompts(num_prompts), limit)
        sources = [prompt.source for prompt in islice(cycle(prompts), count)]
        used = {prompt.id for prompt in prompts}
        return self.order.others(used, sources, self.upcoming_step, sampler)

    # Budgets

    def set_budgets(self, budgets: dict[str, int]) -> None:
        """Starts an allocation.

        Args:
            budgets: responses of each of `allocation_prompts`, by its id. They sum to
                `responses_per_allocation`, or less if the sampler samples in several rounds.
        """
        name = type(self.sampler).__name__
        if budgets.keys() != {prompt.id for prompt in self.allocation_prompts()}:
            raise UserError(f"{name}.allocate must return a budget for each prompt.")
        total = sum(budgets.values())
        expected = self.responses_per_allocation
        has_rounds = self.sampler.max_rounds > 1 and not self.sampler.replaces
        if min(budgets.values()) < 0 or total > expected or (total < expected and not has_rounds):
            raise UserError(
                f"{name}.allocate must return budgets of at least 0 that sum to {expected}. Their"
                f" sum is {total}, the smallest {min(budgets.values())}."
            )
        self.budgets = dict(budgets)
        self.next_prompt = 0
        self.drawn = 0

    # Rollout steps

    @property
    def epoch(self) -> int:
        """The epoch of the next rollout step."""
        return self.rollout_step // self.steps_per_epoch

    @property
    def upcoming_step(self) -> int:
        """The rollout step whose prompts are handed out next."""
        return self.rollout_step + self.steps_ahead

    @property
    def allocation_index(self) -> int:
        """The allocation of the upcoming step, counted from the start of the run."""
        return self.upcoming_step // self.steps_per_allocation

    @property
    def has_budgets(self) -> bool:
        """Whether the upcoming step has budgets."""
        return self.budgets is not None

    def upcoming_budgets(self) -> dict[str, int]:
        """The budgets of the upcoming step, by prompt id.

        Groups are not split: a step that exceeds `responses_per_step` shortens the next one.
        """
        assert self.budgets is not None, "set_budgets was not called"
        step_of_allocation = self.upcoming_step % self.steps_per_allocation
        remaining = (step_of_allocation + 1) * self.responses_per_step - self.drawn
        budgets = {}
        for prompt in self.allocation_prompts()[self.next_prompt :]:
            if remaining <= 0:
                break
            budgets[prompt.id] = self.budgets[prompt.id]
            remaining -= budgets[prompt.id]
        return budgets

    def next_prompts(self) -> tuple[list[Prompt], list[int]]:
        """Hands out the prompts of the upcoming step and their budgets."""
        budgets = [*self.upcoming_budgets().values()]
        start = self.next_prompt
        self.next_prompt += len(budgets)
        self.drawn += sum(budgets)
        return self.allocation_prompts()[start : self.next_prompt], budgets

    def step_queued(self) -> None:
        """Makes the step after that of `next_prompts` the upcoming one."""
        self.steps_ahead += 1
        if self.upcoming_step % self.steps_per_allocation == 0:
            self.budgets = None

    def step_drawn(self) -> None:
        """Moves to the next rollout step; called before this one is trained on."""
        if not self.steps_ahead:
            self.step_queued()
        self.steps_ahead -= 1
        self.rollout_step += 1
