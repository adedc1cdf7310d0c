"""Training on easy prompts first (docs/tasks.md)."""

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
from lightning import Callback, LightningModule, Trainer

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.callbacks.state import Run
from rlzoo.data.lazy import Array
from rlzoo.errors import UserError
from rlzoo.learning.requirements import learns_from
from rlzoo.rewards.base import Verdict
from rlzoo.types import Rollouts
from rlzoo.types.prompts import get_cell
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import ShareAbove0, Text

# Matches a number in the name of a difficulty level, such as "level 2". A hyphen counts as a minus
# sign only at the start of the name.
NUMBER = re.compile(r"((?:^-)?\d+(?:\.\d+)?)")


@checked
class Curriculum(Callback):
    """Trains on the easiest prompts first, and adds harder levels as the policy improves.

    The next level is added whenever the policy is accurate enough at the highest level so far.

    Args:
        threshold: the next level is added when one rollout step reaches this accuracy on the
            prompts of the highest level so far.
        column: the column of the data that holds each prompt's level.
        order: the levels from easy to hard. None sorts them by their numbers, and raises an error
            if they are words.

    Attributes:
        highest: index of the highest level that is trained on.
    """

    needs_algorithm = True

    def __init__(
        self,
        threshold: ShareAbove0 = 0.7,
        column: Text = "level",
        order: Sequence[Any] | None = None,
    ) -> None:
        self.threshold = threshold
        self.column = column
        self.order = order
        self.highest = 0
        # The distinct levels, from easy to hard.
        self.levels: list[Any] = []
        # [N] for each training prompt, the index of its level in `levels`.
        self.level_of = np.zeros(0, int)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if stage != "fit":
            return
        data: Any = vars(trainer)["datamodule"]
        if not hasattr(data, "restrict"):
            raise UserError(
                "The Curriculum callback tracks response accuracy, but supervised training does not"
                " generate responses. Remove the callback."
            )
        if self.levels and data.rollout_step == 0:
            # Another run has used this callback. A resume restores its own level after `setup`.
            self.highest = 0
        values = [get_cell(prompt.row, self.column) for prompt in data.train_prompts]
        if None in values:
            raise UserError(
                f"callbacks.curriculum.column={self.column}: a training prompt has no such column."
                f" Columns: {', '.join(data.train_prompts[values.index(None)].row) or 'none'}. For"
                " data=reasoning_gym, set data.levels=[0,1,2]."
            )
        self.levels = self.sort_levels([*dict.fromkeys(values)])
        index_of = {level: i for i, level in enumerate(self.levels)}
        self.level_of = np.array([index_of[value] for value in values], int)
        data.restrict(self.select)

    def sort_levels(self, levels: Sequence[Any]) -> list[Any]:
        """Sorts the levels from easy to hard."""
        if self.order is not None:
            return sort_by_order(levels, self.order)
        if not any(isinstance(level, str) for level in levels):
            return sorted(levels)
        return sorted(levels, key=natural_key)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # A resumed run keeps the order that it began with.
        if self.order is None and trainer.ckpt_path is None and not are_numbered(self.levels):
            raise UserError(
                f"The curriculum cannot tell the order of the levels in the column {self.column}:"
                f" {', '.join(map(str, self.levels)):.200}. List them from easy to hard in"
                " callbacks.curriculum.order, or in Curriculum(order=...)."
            )

    def select(self, indices: Array) -> Array:
        """Filters prompt indices, keeping the prompts whose difficulty level is unlocked."""
        return indices[self.level_of[indices] <= self.highest]

    @learns_from("verdicts")
    def on_boundary(self, run: Run, algo: PolicyAlgorithm) -> None:
        """Unlocks the next difficulty level if the last rollout step was accurate enough.

        All ranks reach the same decision.
        """
        assert run.rollouts is not None
        level = self.levels[self.highest]
        run.row["curriculum/level"] = level if isinstance(level, int | float) else self.highest
        accuracy = self.accuracy(run.rollouts.without_added(), level)
        if accuracy >= self.threshold and self.highest + 1 < len(self.levels):
            self.highest += 1
            run.bars.print_line(
                f"{accuracy:.0%} of the responses at {self.column} {level} are correct. Adding"
                f" prompts with {self.column} {self.levels[self.highest]}."
            )

    def accuracy(self, rollouts: Rollouts, level: object) -> float:
        """Returns the mean accuracy on a difficulty level's prompts, or 0 if there are none.

        Every prompt counts equally, however many responses it has.
        """
        counts = (rollouts.judged & (rollouts.verdicts != Verdict.UNVERIFIABLE)).double()
        size = len(rollouts.prompts)
        total = rollouts.group_ids.bincount(counts, minlength=size)
        correct = rollouts.group_ids.bincount(rollouts.correct.double(), minlength=size)
        shares = [
            float(correct[i] / total[i])
            for i, prompt in enumerate(rollouts.prompts)
            if total[i] and get_cell(prompt.row, self.column) == level
        ]
        # Without rounding, the mean of three shares of 0.7 would miss a threshold of 0.7.
        return round(sum(shares) / len(shares), 12) if shares else 0.0

    def state_dict(self) -> dict[str, int]:
        return {"highest": self.highest}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.highest = state["highest"]


def natural_key(level: object) -> list[str | float]:
    """Returns a natural sort key for a level's name: "level 2" sorts before "level 10"."""
    pieces = NUMBER.split(str(level))
    return [float(piece) if i % 2 else piece for i, piece in enumerate(pieces)]


def are_numbered(levels: Sequence[Any]) -> bool:
    """Returns whether the numbers in the levels' names give their order.

    One level may lack a number, like "Level ?" in the MATH dataset.
    """
    keys = [natural_key(level) for level in levels]
    prefixes = [key[0] for key in keys if len(key) > 1]
    return len({*prefixes}) <= 1 and len(levels) - len(prefixes) <= 1


def sort_by_order(levels: Sequence[Any], order: Sequence[Any]) -> list[Any]:
    """Sorts difficulty levels into the user's `order`; "1" and 1 count as the same level."""
    keys = [natural_key(level) for level in order]
    if missing := [level for level in levels if natural_key(level) not in keys]:
        raise UserError(
            f"callbacks.curriculum.order={list(order)} is missing the level {missing[0]!r}, which"
            " appears in the training prompts. List all levels, from easy to hard."
        )
    return sorted(levels, key=lambda level: keys.index(natural_key(level)))
