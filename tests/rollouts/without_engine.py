"""A small data module, and a generator that needs no engine."""

import torch

from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.datamodule import RolloutDataModule
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.samplers import Sampler, Uniform
from rlzoo.types import Rollouts

TOKENIZER = load_tokenizer("tiny")


def make(allocator: Sampler | None = None, num_train: int = 50, **sizes: int) -> RolloutDataModule:
    data = RolloutDataModule(
        ArithmeticPrompts(num_train=num_train, num_val=4),
        TOKENIZER,
        allocator or Uniform(),
        **{"prompts_per_epoch": 16, "responses_per_prompt": 4, "responses_per_step": 16} | sizes,
    )
    data.setup("fit")
    return data


class Draws(RolloutGenerator):
    """A drawer without an engine: it keeps what it is asked for."""

    def __init__(self) -> None:
        self.draws: list[tuple[int, list[str], list[int]]] = []

    def generate(
        self,
        prompts: list,
        budgets: list[int],
        stream: str,
        rollout_step: int,
        round_: int = 0,
        joins: object = (),
    ) -> Rollouts:
        self.draws.append((rollout_step, [prompt.id for prompt in prompts], budgets))
        chosen = [(p, n) for p, n in zip(prompts, budgets, strict=True) if n]
        num = sum(budgets)
        return Rollouts(
            prompts=[p for p, _ in chosen],
            group_ids=torch.arange(len(chosen)).repeat_interleave(
                torch.tensor([n for _, n in chosen], dtype=torch.long)
            ),
            responses=[torch.zeros(1, dtype=torch.long)] * num,
            engine_logprobs=[torch.zeros(1)] * num,
            truncated=torch.zeros(num, dtype=torch.bool),
            rewards=torch.zeros(num),
            verdicts=torch.zeros(num, dtype=torch.int8),
            policy_version=0,
            rollout_step=rollout_step,
        )

    def score_groups(self, pieces: list) -> None:
        """No reward compares responses."""
