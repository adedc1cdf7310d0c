"""Keeps pilots (responses that estimate a prompt's difficulty), to train on them later.

A sampler generates pilots to estimate each prompt's accuracy before it sets the budgets. If
`sampler.reuse` allows it, they train in their prompt's rollout step, and count towards that
prompt's budget.

If the budgets cover several steps, the pilots of all but the first step come from older weights.
Their tokens are marked as old, as in partial rollouts. So they get importance weights if the
algorithm uses advantages, and are left out when the log-probs of trainer and engine are compared.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from rlzoo.rollouts.ages import at_version
from rlzoo.rollouts.generate import RolloutGenerator, concatenate
from rlzoo.rollouts.position import BudgetPosition
from rlzoo.rollouts.saved import copy_rollouts, restore_rollouts, rollouts_state
from rlzoo.types import Prompt, Rollouts


class PilotBuffer:
    """Holds pilots (responses that estimate a prompt's difficulty) until they are trained on.

    Every rank has all of them.
    """

    def __init__(self) -> None:
        self._pilots: Rollouts | None = None
        # The buffer's responses as loaded from a checkpoint. `waiting` restores them once it can
        # look up their prompts.
        self._saved: dict[str, Any] | None = None

    def fill(self, pilots: Rollouts, budgets: Mapping[str, int]) -> Tensor:
        """Stores up to `budgets[id]` responses per prompt; returns an [N] mask of those stored.

        A prompt's earliest responses are the ones that are kept.
        """
        remaining = Counter(budgets)
        is_kept = torch.zeros(len(pilots), dtype=torch.bool)
        for i, prompt_id in enumerate(prompt_ids(pilots)):
            is_kept[i] = remaining[prompt_id] > 0
            remaining[prompt_id] -= 1
        self._pilots = subset(pilots, is_kept)
        self._saved = None
        return is_kept

    def copy(self) -> PilotBuffer:
        buffer = PilotBuffer()
        buffer._pilots = None if self._pilots is None else copy_rollouts(self._pilots)
        buffer._saved = deepcopy(self._saved)
        return buffer

    def clear(self) -> None:
        self.load_state_dict(None)

    def waiting(self, data: BudgetPosition) -> Rollouts | None:
        if self._saved is not None:
            self._pilots = restore_rollouts(self._saved, data.order.chosen.prompts)
            self._saved = None
        return self._pilots

    def pieces(self, data: BudgetPosition) -> list[Rollouts]:
        """Returns the buffered `Rollouts` in a list for `score_groups`; [] if there are none."""
        pilots = self.waiting(data)
        return [pilots] if pilots else []

    def counts(self, data: BudgetPosition) -> Counter[str]:
        """Returns the number of buffered responses for each prompt id."""
        pilots = self.waiting(data)
        return Counter(prompt_ids(pilots) if pilots else ())

    def add_to(
        self,
        rollouts: Rollouts,
        prompts: Sequence[Prompt],
        data: BudgetPosition,
        generator: RolloutGenerator,
    ) -> Rollouts:
        """Returns `rollouts` together with the buffered responses to this step's `prompts`.

        Their cost moves from the "pilot" counters to the "train" counters.
        """
        pilots = self.waiting(data)
        if not pilots:
            return rollouts
        due_ids = {prompt.id for prompt in prompts}
        is_due = torch.tensor([prompt_id in due_ids for prompt_id in prompt_ids(pilots)])
        due = subset(pilots, is_due)
        self._pilots = subset(pilots, ~is_due)
        generator.ledger.move_responses("pilot", "train", due.lengths.tolist())
        if rollouts.policy_version != due.policy_version:
            due = at_version(due, rollouts.policy_version)
        rollouts = concatenate([due, rollouts])
        # Rescore the groups whose size has changed because only some of their pilots (the responses
        # that estimated the prompt's difficulty) were kept.
        generator.score_groups([rollouts])
        generator.count_worst(rollouts)
        return rollouts

    def state_dict(self) -> dict[str, Any] | None:
        return rollouts_state(self._pilots) if self._pilots else self._saved

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        self._pilots = None
        self._saved = state


def prompt_ids(rollouts: Rollouts) -> list[str]:
    """Returns the id of each response's prompt, [N]."""
    return [rollouts.prompts[group].id for group in rollouts.group_ids.tolist()]


def subset(rollouts: Rollouts, mask: Tensor) -> Rollouts:
    """Returns the responses selected by `mask` [N], which has one entry per response.

    Totals of the whole step, such as the sampling time, are reduced to the share of these
    responses.
    """
    share = int(rollouts.lengths[mask].sum()) / max(1, int(rollouts.lengths.sum()))
    part = rollouts.at(mask.nonzero()[:, 0].tolist()).without_totals()
    # `pilot_counts` is an optional field, so restored responses may have None in it.
    counts = [x for x in part.pilot_counts if x is not None]
    return replace(
        part,
        num_near_ties=sum(x.near_ties for x in counts),
        num_unparsed_references=sum(x.has_unparsed_reference for x in counts),
        failed=dict(Counter(name for x in counts for name in x.failed_parts)),
        sampling_seconds=share * rollouts.sampling_seconds,
    )
