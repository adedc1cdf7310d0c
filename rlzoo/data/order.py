"""The order in which a run reads its training prompts, and its position in that order."""

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch

from rlzoo.data.lazy import Array, LazyPrompts, check_changes
from rlzoo.errors import UserError
from rlzoo.samplers.base import Sampler
from rlzoo.types import Prompt
from rlzoo.utils.rng import shuffled

log = logging.getLogger(__name__)

Position = tuple[int, int]  # pass over the data, index in the order of that pass


class ChosenPrompts(NamedTuple):
    """The prompts of an allocation, whose budgets are set together."""

    allocation_index: int  # counted from the start of the run; -1 before the first
    prompts: list[Prompt]
    indices: Array  # [P] in the training prompts


@dataclass(eq=False)
class PromptOrder:
    """Takes prompts from a seeded permutation, a new one for each pass over the data.

    Attributes:
        max_prompt_tokens: longer prompts are left out.
        responses_per_prompt: for the advice of an error message.
        select: returns those of some indices that are trained on.
        chosen: the prompts of the last allocation.
        position: where those of the next allocation start.
    """

    prompts: LazyPrompts
    seed: int
    max_prompt_tokens: int
    responses_per_prompt: int
    select: Callable[[Array], Array] = np.asarray  # all; ddp_spawn pickles no lambda
    chosen: ChosenPrompts = ChosenPrompts(-1, [], np.zeros(0, int))
    position: Position = (0, 0)

    def advance(self, allocation_index: int, count: int, sampler: Sampler) -> None:
        """Takes the `count` prompts of an allocation, which the sampler chooses."""
        chosen = self.next_prompts(count, sampler)
        self.chosen = ChosenPrompts(allocation_index, [*chosen.values()], np.array([*chosen]))

    def next_prompts(self, count: int, sampler: Sampler) -> dict[int, Prompt]:
        """The next prompts by index; moves the position behind them."""
        chosen, self.position = self.cut(count, sampler, *self.position)
        return chosen

    def permutation(self, *key: int | str) -> Array:
        """The indices of the prompts that are trained on, in an order that the key decides."""
        return self.select(shuffled(len(self.prompts), self.seed, *key))

    def cut(
        self, count: int, sampler: Sampler, data_pass: int, start: int
    ) -> tuple[dict[int, Prompt], Position]:
        """The prompts from a position on, by index, and the position behind them.

        If the rest of the pass has too few prompts, they are cut from the next one. If a complete
        pass has too few, they include prompts that the sampler did not choose.
        """
        order = self.permutation("order", data_pass)
        chosen = dict[int, Prompt]()
        rejected = list[int]()
        num_too_long = 0
        position = start
        while (missing := count - len(chosen)) > 0:
            left = len(order) - position
            if missing > left:
                if start > 0:
                    return self.cut(count, sampler, data_pass + 1, 0)
                self.check_available(count, len(chosen) + len(rejected))
                chosen |= self.take(np.array(rejected[:missing], int))
                break
            size = missing * sampler.pool  # prompts offered to the sampler
            if sampler.pool > 1:  # divides the rest evenly: no choice from a small remainder
                size = math.ceil(left / max(1, round(left / size)))
            indices = order[position : position + size]
            position += len(indices)
            pool = self.take(indices)
            num_too_long += len(indices) - len(pool)
            chosen |= (choice := choose(sampler, pool, missing))
            rejected += [i for i in pool if i not in choice]
        if num_too_long:
            log.warning(
                f"{num_too_long} of the next {num_too_long + len(chosen) + len(rejected):,} prompts"
                f" are left out, over datamodule.max_prompt_tokens={self.max_prompt_tokens}."
            )
        return chosen, (data_pass, position)

    def take(self, indices: Array) -> dict[int, Prompt]:
        """The prompts at these indices that are not too long, by index."""
        prompts = zip(indices.tolist(), self.prompts.create(indices), strict=True)
        return {i: p for i, p in prompts if len(p.token_ids) <= self.max_prompt_tokens}

    def others(
        self,
        used: set[str],
        sources: Sequence[str | None],
        rollout_step: int,
        sampler: Sampler | None = None,
    ) -> list[Prompt]:
        """A prompt of each of these sources, as far as it has any whose id is not in `used`. A
        sampler, if one is given, chooses among them."""
        count = len(sources)
        order = self.permutation("others", rollout_step)
        sampler = sampler or Sampler()
        size = max(1, count) * sampler.pool
        chosen = list[Prompt]()
        for start in range(0, len(order), size):
            if len(chosen) == count:
                break
            candidates = self.take(order[start : start + size])
            if unused := {i: p for i, p in candidates.items() if p.id not in used}:
                chosen += choose(sampler, unused, count - len(chosen)).values()
        return chosen

    def check_epoch_size(self, prompts_per_epoch: int) -> None:
        """Raises a UserError if the data has fewer prompts than an epoch."""
        available = len(self.prompts)
        if available < prompts_per_epoch:
            raise UserError(
                f"datamodule.prompts_per_epoch={prompts_per_epoch}, but the data has only"
                f" {available} training prompts. Set {self.sizes_for(available)}, or add data"
                " (data.max_prompts, datamodule.on_too_long and on_overlap may leave prompts out)."
            )

    def check_available(self, expected: int, available: int) -> None:
        """Raises a UserError if a whole pass has fewer prompts than an allocation needs."""
        if available >= expected:
            return
        total = len(self.prompts)
        cause = f"datamodule.max_prompt_tokens={self.max_prompt_tokens}"
        fix = "Raise that limit"
        if len(self.select(np.arange(total))) < min(expected, total):
            cause = "a curriculum or another callback"
            fix = "Add prompts that it selects, such as those of the lowest level"
        sizes = f", or set {self.sizes_for(available)}" if available else ""
        raise UserError(
            f"The sampler takes {expected} prompts at once, but {cause} leaves only {available} of"
            f" the {total} training prompts. {fix}{sizes}."
        )

    def sizes_for(self, num_prompts: int) -> str:
        """The settings for epochs of one rollout step with this many prompts."""
        return (
            f"datamodule.prompts_per_epoch={num_prompts} and"
            f" datamodule.responses_per_step={num_prompts * self.responses_per_prompt}"
        )

    def state_dict(self) -> dict[str, Any]:
        indices = torch.from_numpy(self.chosen.indices)
        return {"plan": self.chosen.allocation_index, "places": indices, "end": [*self.position]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if "sources" in state:
            check_changes([f"it has the sources {', '.join(state['sources'])}"])
        indices = state["places"].numpy()
        prompts = self.take(indices)
        chosen = [prompts[i] for i in indices.tolist() if i in prompts]
        self.chosen = ChosenPrompts(state["plan"], chosen, indices)
        data_pass, position = state["end"]
        self.position = data_pass, position


def choose(sampler: Sampler, pool: dict[int, Prompt], count: int) -> dict[int, Prompt]:
    """The prompts that the sampler chooses, at most `count`."""
    choice = [*sampler.choose([*pool.values()], count)]
    if len(choice) > count or len({*choice} & {*range(len(pool))}) < len(choice):
        raise UserError(
            f"{type(sampler).__name__}.choose was offered {len(pool)} prompts and must"
            f" return at most {count} different indices below {len(pool)}, not {choice[:8]}."
        )
    indices = [*pool]
    return {indices[i]: pool[indices[i]] for i in choice}
