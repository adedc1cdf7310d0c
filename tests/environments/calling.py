"""An environment for the tiny policy, which knows no tools: each answer counts as a call."""

from pathlib import Path
from typing import Any

import pandas as pd
import torch

from rlzoo.environments import Environment
from rlzoo.environments.chat import Call
from tests.helpers.warm import SMALL


class Counter:
    def reset(self, question: str, **row: Any) -> str:
        self.total = len(question)
        return " Count."

    def add(self, number: int) -> str:
        """
        Adds a number to the total.

        Args:
            number: The number.
        """
        self.total += number
        return str(self.total)

    def get_reward(self) -> float:
        return float(self.total % 2)


class Calling(Environment):
    def prepare(self, *arguments: Any) -> None:
        super().prepare(*arguments)
        assert self.format is not None
        self.format.parse = lambda text: [Call("add", {"number": len(text)})]  # type: ignore[method-assign]


OPTIONS = (
    *(option for option in SMALL if not option.startswith("reward")),
    "environment=tests.environments.calling.Counter",
    "environment._target_=tests.environments.calling.Calling",
    "environment.describe=false",
    "environment.max_turns=2",
    "reward=environment",
    "datamodule.max_response_tokens=96",
)


def rollouts(run_dir: Path, pattern: str = "step_*") -> pd.DataFrame:
    return pd.concat(map(pd.read_parquet, sorted((run_dir / "rollouts").glob(pattern))))


def assert_same_weights(one: Path, other: Path) -> None:
    paths = [run_dir / "checkpoints" / "last.ckpt" for run_dir in (one, other)]
    first, second = (torch.load(path, weights_only=True)["state_dict"] for path in paths)
    assert all(torch.equal(weight, second[name]) for name, weight in first.items())
