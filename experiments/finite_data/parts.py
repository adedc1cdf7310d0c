"""Samplers that know each prompt's pass rate or none, and data with impossible prompts."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from lightning import Callback, LightningModule, Trainer

from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.loop.step import RolloutLoop
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.samplers import Auto, Observation
from rlzoo.samplers.auto import Difficulty
from rlzoo.types import Prompt

EVERY = 4  # rollout steps between two measurements of a prompt
FIRST, LATER = 16, 8  # responses of the first measurement of a prompt, and of later ones
KEPT = 0.5  # weight of the responses of earlier measurements, at each new one


class Measured(Difficulty):
    """Pass rates and response lengths from additional responses of the current policy.

    They are recorded as validation, so they are no costs.
    """

    def __init__(self) -> None:
        super().__init__()
        self.generator: RolloutGenerator | None = None  # see `Connection`
        self.step = 0  # the next rollout step
        self.measured: dict[str, int] = {}  # prompt id -> rollout step of the last measurement
        self.sums: dict[str, np.ndarray] = {}  # prompt id -> correct, responses, tokens

    def measure(self, prompts: Sequence[Prompt]) -> None:
        """Measures those of the prompts whose last measurement is `EVERY` steps old."""
        assert self.generator is not None, "callbacks.connection is missing"
        due = [p for p in prompts if self.step - self.measured.get(p.id, -EVERY) >= EVERY]
        if due:
            budgets = [LATER if prompt.id in self.sums else FIRST for prompt in due]
            rollouts = self.generator.generate(due, budgets, "val", self.step, round_=1)
            correct, lengths = (
                np.bincount(rollouts.group_ids, weights=x)
                for x in (rollouts.correct, rollouts.lengths)
            )
            for prompt, *new in zip(due, correct, budgets, lengths, strict=True):
                old = self.sums.get(prompt.id, np.zeros(3))
                self.sums[prompt.id] = KEPT * old + np.array(new)
                self.measured[prompt.id] = self.step
        self.step += 1

    def predict(self, prompts: Sequence[Prompt]) -> tuple[np.ndarray, np.ndarray]:
        correct, responses, tokens = np.array([self.sums[prompt.id] for prompt in prompts]).T
        return (correct + 0.5) / (responses + 1), tokens / responses


class TextAlone(Auto):
    """`auto` without a memory of each prompt, as in aa0b002."""

    def observe(self, observation: Observation) -> None:
        self.difficulty.observe(observation)


class Oracle(TextAlone):
    """The rule of `auto`, with measured pass rates and lengths."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.difficulty: Measured = Measured()

    def choose(self, prompts: Sequence[Prompt], count: int) -> Sequence[int]:
        self.difficulty.measure(prompts)
        return super().choose(prompts, count)


class OracleMixed(Oracle):
    """Excludes only prompts that the policy always or never solves, and takes others in order."""

    def choose(self, prompts: Sequence[Prompt], count: int) -> Sequence[int]:
        self.difficulty.measure(prompts)
        correct, responses, _ = np.array([self.difficulty.sums[p.id] for p in prompts]).T
        useless = (correct == 0) | (correct == responses)
        return sorted(np.argsort(useless, kind="stable")[:count].tolist())


class Connection(Callback):
    """Lets the sampler generate."""

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        loop = next(x for x in trainer.callbacks if isinstance(x, RolloutLoop))
        loop.sampler.difficulty.generator = loop.run.generator


class HalfImpossible(ArithmeticPrompts):
    """Every second training prompt of a family has a reference answer that no response reaches, as
    if it were wrong or far too difficult. Its text does not show it."""

    def load(self, split: str) -> list[Prompt]:
        prompts = super().load(split)
        if split != "train":
            return prompts
        period = len(self.families) * len(self.levels)
        return [
            replace(prompt, answer=f"{prompt.answer}00007") if i // period % 2 else prompt
            for i, prompt in enumerate(prompts)
        ]
