"""Trains a pretrained model with a subclass of GRPO, LoRA, vLLM, DeepSpeed and the GVM sampler.

    python examples/pretrained_model.py questions.jsonl

The file has lines such as {"question": "What is 12 + 30?", "answer": "42"}. The program runs on two
GPUs, or on two CPU processes if there is no GPU, and writes the model to the folder `trained`.
"""

import sys
from typing import Any

import torch
from lightning import Trainer, seed_everything
from torch import Tensor

from rlzoo import GRPO, GVM, DeepSpeed, RolloutDataModule
from rlzoo.types import Rollouts


class MeanBaseline(GRPO):
    def compute_advantages(self, rollouts: Rollouts) -> Tensor:
        """Returns each response's reward minus the mean reward of its group."""
        self.log("mine/accuracy", rollouts.correct.float().mean())
        same_question = rollouts.group_ids[:, None] == rollouts.group_ids
        return rollouts.rewards - (same_question * rollouts.rewards).sum(1) / same_question.sum(1)


def main(questions: str, max_epochs: int = 4, **settings: Any) -> Trainer:
    seed_everything(1)
    algo = MeanBaseline("HuggingFaceTB/SmolLM2-135M-Instruct", lr=1e-5, lora={"r": 16})
    # A reasoning model such as Qwen3 needs thousands of tokens, unless you turn thinking off with
    # template={"arguments": {"enable_thinking": False}}.
    settings = {"max_response_tokens": 256} | settings
    data = RolloutDataModule(questions, reward="math", engine="vllm", **settings)
    trainer = Trainer(
        max_epochs=max_epochs,
        devices=2,
        strategy=DeepSpeed(stage=2),
        accelerator="cuda" if torch.cuda.is_available() else "cpu",
        precision="bf16-mixed" if torch.cuda.is_available() else "32-true",
        callbacks=[GVM()],
    )
    trainer.fit(algo, datamodule=data)
    algo.save_pretrained("trained")
    return trainer


if __name__ == "__main__":
    main(sys.argv[1])
