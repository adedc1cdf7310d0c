"""Tracks a run's position in its data: which prompts come next, with how many responses each."""

import math
from collections.abc import Sequence
from itertools import cycle, islice
from typing import Any

from transformers import PreTrainedTokenizerBase

from rlzoo.data.order import PromptOrder
from rlzoo.errors import UserError
from rlzoo.migration.component_states import order_state
from rlzoo.models.loading import check_prompts, limits_of
from rlzoo.samplers.base import Sampler
from rlzoo.samplers.hook_results import checked_num_spare
from rlzoo.samplers.step_sizes import check_budgets, largest_step
from rlzoo.types import Prompt

# The number of training prompts whose token ids are checked at startup. The others are checked when
# they are used.
NUM_CHECKED = 1024
# A run ends with an error if its sampler gives this many steps in a row no responses.
MAX_EMPTY_STEPS = 20


def without_allocation(state: dict[str, Any]) -> dict[str, Any]:
    """Returns a data module's state without the prompts that it had chosen for the next steps.

    The run then chooses prompts and budgets anew, from the same position in its pass over the data.
    """
    order = state["shard"] | order_state(*state["shard"]["end"])
    return state | {"shard": order, "budgets": None, "steps_ahead": 0}


class BudgetPosition:
    """Picks each step's prompts and group sizes. `RolloutDataModule` inherits from it.

    A budget is the number of responses to a prompt. An allocation is the set of budgets that the
    sampler chooses at one time, for one or several rollout steps.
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
    rollout_step: int = 0  # the number of rollout steps whose training has begun
    # The number of rollout steps that have been given their prompts for generation, but have not
    # begun training.
    steps_ahead: int = 0
    budgets: dict[str, int] | None = None
    next_prompt: int = 0  # index of the next prompt to hand out, in `allocation_prompts`
    # The number of responses handed out for generation since the sampler last chose the group
    # sizes.
    drawn: int = 0
    # How many of the latest steps in a row a `per_step` sampler has left without responses.
    num_empty_steps: int = 0

    # The following methods choose the prompts for upcoming rollout steps.

    def allocation_prompts(self) -> list[Prompt]:
        """Returns the current batch of prompts, whose group sizes the sampler sets together.

        They are in the order of generation.
        """
        if self.order.chosen.allocation_index != self.allocation_index:
            self.order.advance(self.allocation_index, self.prompts_per_allocation, self.sampler)
            # With at most `NUM_CHECKED` training prompts, `setup` has already checked them all.
            if self.num_train > NUM_CHECKED:
                check_prompts(limits_of(self.tokenizer), self.order.chosen.prompts)
        return self.order.chosen.prompts

    def others(self, used: set[str], sources: Sequence[str | None]) -> list[Prompt]:
        """Returns an unused prompt from each data set that is listed in `sources`.

        A data set that is listed several times gives a prompt for each entry.

        `used` holds the ids of the prompts to avoid. The result is shorter if too few prompts are
        left.
        """
        return self.order.others(used, sources, self.rollout_step)

    def spare_prompts(self, prompts: Sequence[Prompt]) -> list[Prompt]:
        """Returns extra prompts for the upcoming rollout step, if the sampler oversamples.

        They come from the same data sets as `prompts`, and do not advance the position in the data.
        """
        sampler = self.sampler
        if sampler.max_oversampling == 1:
            return []
        num_prompts = math.ceil(self.responses_per_step / self.responses_per_prompt)
        count = checked_num_spare(sampler, num_prompts)
        sources = [prompt.source for prompt in islice(cycle(prompts), count)]
        used = {prompt.id for prompt in prompts}
        return self.order.others(used, sources, self.upcoming_step, sampler)

    # Setting the number of responses for each prompt

    @property
    def largest_step(self) -> int:
        """The most responses that the sampler may allocate to one rollout step."""
        return largest_step(self.sampler, self.responses_per_step)

    def set_budgets(self, budgets: dict[str, int]) -> None:
        """Checks and stores the number of responses that the sampler assigns to each prompt.

        This starts a new allocation.

        Args:
            budgets: the number of responses for each of `allocation_prompts`, by its id.
        """
        if budgets.keys() != {prompt.id for prompt in self.allocation_prompts()}:
            name = type(self.sampler).__name__
            raise UserError(f"{name}.allocate must return a budget for each prompt.")
        check_budgets(self.sampler, [*budgets.values()], self.responses_per_allocation)
        self.budgets = dict(budgets)
        self.next_prompt = 0
        # This is 0, unless a resume has dropped an allocation of which some steps had trained.
        self.drawn = self.upcoming_step % self.steps_per_allocation * self.responses_per_step

    # Handing out the prompts of each rollout step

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
        """The index of the upcoming step's allocation, counted from 0 at the run's start.

        An allocation is the set of response counts that the sampler chooses at one time.
        """
        return self.upcoming_step // self.steps_per_allocation

    @property
    def has_budgets(self) -> bool:
        """Whether the sampler has decided how many responses the upcoming step's prompts get."""
        return self.budgets is not None

    def upcoming_budgets(self) -> dict[str, int]:
        """Returns the number of responses for each prompt of the upcoming step, by prompt id.

        Groups are not split: a step that exceeds `responses_per_step` shortens the next one.
        """
        assert self.budgets is not None, "set_budgets was not called"
        step_of_allocation = self.upcoming_step % self.steps_per_allocation
        remaining = (step_of_allocation + 1) * self.largest_step - self.drawn
        budgets = {}
        for prompt in self.allocation_prompts()[self.next_prompt :]:
            if remaining <= 0:
                break
            budgets[prompt.id] = self.budgets[prompt.id]
            remaining -= budgets[prompt.id]
        return budgets

    def next_prompts(self) -> tuple[list[Prompt], list[int]]:
        """Hands out the upcoming step's prompts, and the number of responses for each."""
        budgets = [*self.upcoming_budgets().values()]
        start = self.next_prompt
        self.next_prompt += len(budgets)
        self.drawn += sum(budgets)
        return self.allocation_prompts()[start : self.next_prompt], budgets

    def step_queued(self) -> None:
        """Advances `upcoming_step`, after `next_prompts` has handed out that step's prompts."""
        self.steps_ahead += 1
        if self.upcoming_step % self.steps_per_allocation == 0:
            self.budgets = None

    def count_empty_steps(self, num_responses: int) -> None:
        """Records the size of a generated step. Raises a UserError after too many empty ones.

        Empty steps use no responses, so they would never reach the run's limit. They are not
        counted if budgets cover several steps, since one large group may then fill all of these.
        """
        is_empty = self.sampler.per_step and not num_responses
        self.num_empty_steps = self.num_empty_steps + 1 if is_empty else 0
        if self.num_empty_steps >= MAX_EMPTY_STEPS:
            raise UserError(
                f"{type(self.sampler).__name__}.allocate gave no prompt a response in"
                f" {MAX_EMPTY_STEPS} rollout steps in a row, so the run would never end. Make it"
                " return some positive budgets, even if all prompts are always or never solved."
            )

    def step_drawn(self) -> None:
        """Advances `rollout_step`. Called after a step is generated, before it trains."""
        if not self.steps_ahead:
            self.step_queued()
        self.steps_ahead -= 1
        self.rollout_step += 1
