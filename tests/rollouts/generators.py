"""Prompts, budgets and a generator for them."""

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import torch

from rlzoo import as_reward
from rlzoo.engines.base import SamplingParams
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.rewards.base import Scores
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt
from tests.conftest import make_tiny_model

BUDGETS = [3, 1, 40, 0, 2, 5, 1, 8]  # one prompt has two thirds
PROMPTS = [Prompt(f"p{i}", "", "", token_ids=tuple(range(3, 5 + 2 * i))) for i in range(8)]


class Recording(TransformersEngine):
    """Notes the seeds of every request."""

    def __init__(self) -> None:
        super().__init__(make_tiny_model, eos_token_ids=[0, 2], pad_token_id=1)
        self.load_weights(make_tiny_model(seed=3).named_parameters(), 0)
        self.seeds: list[list[tuple[int, ...]]] = []  # by draw, then request

    def generate(self, requests: Sequence[Any], *arguments: Any) -> Any:
        self.seeds.append([request.seeds for request in requests])
        return super().generate(requests, *arguments)


def reward(
    prompts: list[Prompt],
    texts: list[str],
    truncated: list[bool],
    on_progress: Callable[[int], None],
) -> Scores:
    """Something that differs between prompts and between responses."""
    pairs = zip(prompts, texts, strict=True)
    rewards = torch.tensor([int(p.id[1:]) + 0.01 * len(text) for p, text in pairs])
    return Scores(rewards, torch.tensor(truncated, dtype=torch.int8))


def drawer_of(engine: TransformersEngine) -> RolloutGenerator:
    tokenizer = SimpleNamespace(
        decode=lambda ids: " ".join(map(str, ids)), eos_token_id=None, pad_token_id=None
    )
    params = SamplingParams(1.0, 24)
    return RolloutGenerator(
        engine, as_reward(reward), tokenizer, params, Ledger(), ProgressBars(enabled=False), seed=5
    )
