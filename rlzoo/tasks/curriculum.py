"""Training on easy prompts first (docs/tasks.md)."""

from typing import Any

import numpy as np
from lightning import Callback, LightningModule, Trainer

from rlzoo.algos.base import PolicyAlgorithm
from rlzoo.callbacks.state import Run
from rlzoo.data.lazy import Array
from rlzoo.errors import UserError
from rlzoo.introspection import checked
from rlzoo.rewards.base import Verdict
from rlzoo.types import Rollouts
from rlzoo.values import ShareAbove0, Text


@checked
class Curriculum(Callback):
    """Trains on the prompts of the lowest level, and adds the next level whenever the policy is
    good enough at the highest one so far.

    Args:
        threshold: accuracy on the prompts of the highest level, in one rollout step, at which the
            next level is added.
        column: of the data, with the level of each prompt.

    Attributes:
        highest: index of the highest level that is trained on.
    """

    def __init__(self, threshold: ShareAbove0 = 0.7, column: Text = "level") -> None:
        self.threshold = threshold
        self.column = column
        self.highest = 0
        self.levels: list[Any] = []  # in order
        self.level_of = np.zeros(0, int)  # [N] index of the level of each training prompt

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        data: Any = vars(trainer)["datamodule"]
        values = [prompt.row.get(self.column) for prompt in data.train_prompts]
        if None in values:
            raise UserError(
                f"callbacks.curriculum.column={self.column}: a training prompt has no such column."
                f" Columns: {', '.join(data.train_prompts[values.index(None)].row) or 'none'}. For"
                " data=reasoning_gym, set data.levels=[0,1,2]."
            )
        levels, self.level_of = np.unique(values, return_inverse=True)
        self.levels = levels.tolist()
        data.restrict(self.select)

    def select(self, indices: Array) -> Array:
        """Those of some training prompts that are trained on."""
        return indices[self.level_of[indices] <= self.highest]

    def on_boundary(self, run: Run, algo: PolicyAlgorithm) -> None:
        """Adds the next level if the last rollout step allows it; the same on every rank."""
        assert run.rollouts is not None
        level = self.levels[self.highest]
        run.row["curriculum/level"] = level if isinstance(level, int | float) else self.highest
        accuracy = self.accuracy(run.rollouts, level)
        if accuracy >= self.threshold and self.highest + 1 < len(self.levels):
            self.highest += 1
            run.bars.print_line(
                f"{accuracy:.0%} of the responses at {self.column} {level} are correct. Prompts of"
                f" {self.column} {self.levels[self.highest]} are added."
            )

    def accuracy(self, rollouts: Rollouts, level: object) -> float:
        """The mean accuracy of the prompts of a level, however many responses each has; 0 without
        any."""
        counts = (rollouts.verdicts != Verdict.UNVERIFIABLE).double()
        size = len(rollouts.prompts)
        total = rollouts.group_ids.bincount(counts, minlength=size)
        correct = rollouts.group_ids.bincount(rollouts.correct.double(), minlength=size)
        shares = [
            float(correct[i] / total[i])
            for i, prompt in enumerate(rollouts.prompts)
            if total[i] and prompt.row.get(self.column) == level
        ]
        return sum(shares) / len(shares) if shares else 0.0

    def state_dict(self) -> dict[str, int]:
        return {"highest": self.highest}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.highest = state["highest"]
