"""Reads what the reference takes from a run: settings, responses, rewards and verdicts."""

from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace as Settings

import pandas as pd
import torch
import yaml
from torch import Tensor


@dataclass(eq=False)
class Response:
    """One response, in the notation of docs/formulas.md 1. Tensors have the shape [T]."""

    prompt_id: str
    prompt: list[int]
    tokens: list[int]
    reward: float
    is_correct: bool
    is_excluded: bool
    # Each token's age is the number of updates since it was sampled.
    ages: Tensor
    engine: Tensor
    # The response's row in the run's file is kept for the comparison.
    row: dict

    # The reference computes the other fields.
    advantages: Tensor
    is_selected: bool = False
    u: float = 1.0
    # [T, V], True on the tokens that top-k and top-p exclude before the updates.
    excluded_tokens: Tensor | None = None
    old: Tensor | None = None
    ref: Tensor | None = None
    old_values: Tensor | None = None
    token_rewards: Tensor | None = None
    returns: Tensor | None = None

    @property
    def length(self) -> int:
        return len(self.tokens)

    @property
    def age(self) -> int:
        return int(self.ages.max())

    @property
    def shaped_reward(self) -> float:
        return float(self.token_rewards.sum())


Group = list[Response]


def by_prompt(responses: list[Response]) -> dict[str, Group]:
    groups = defaultdict(list)
    for response in responses:
        groups[response.prompt_id].append(response)
    return groups


def included(responses: list[Response]) -> list[Response]:
    return [response for response in responses if not response.is_excluded]


class StoredRun:
    """The directory of a finished run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.config = yaml.safe_load((folder / "config.yaml").read_text())
        self.algo = self.settings("algo")
        self.data = self.settings("datamodule")
        self.sampler = self.settings("sampler")
        # Row k has the metrics after k rollout steps.
        self.metrics = pd.read_csv(folder / "metrics.csv").set_index("rollout_step")
        self.num_steps = int(self.metrics.index.max())
        tables = map(pd.read_parquet, sorted(folder.glob("budgets/*.parquet")))
        self.budgets = {table.rollout_step[0]: table for table in tables if len(table)}

    def settings(self, group: str) -> Settings:
        """Returns a group of settings, with the `name` of its class."""
        node = self.config[group]
        return Settings(name=node["_target_"].rpartition(".")[2], **node)

    def responses(self, kind: str, step: int) -> list[Response]:
        """Returns the responses of a rollout step; `kind` is "step" or "pilots"."""
        file = self.folder / "rollouts" / f"{kind}_{step:06d}.parquet"
        rows = pd.read_parquet(file).to_dict("records") if file.exists() else []
        return [self.response(row) for row in rows]

    def response(self, row: dict) -> Response:
        length = len(row["response_ids"])
        is_dropped = row["truncated"] and self.config["reward"]["truncated"] == "drop"
        return Response(
            prompt_id=row["prompt_id"],
            prompt=row["prompt_ids"].tolist(),
            tokens=row["response_ids"].tolist(),
            reward=row["reward"],
            is_correct=row["verdict"] == "right",
            is_excluded=is_dropped or row["verdict"] == "unverifiable",
            ages=torch.tensor(row.get("token_ages", [0] * length)),
            engine=torch.tensor(row["sampler_logprobs"]).float(),
            row=row,
            advantages=torch.zeros(length),
        )
