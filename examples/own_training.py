"""Trains the tiny policy with your own code, on rollouts from rlzoo's data module and GVM.

    python examples/own_training.py loop      # a plain PyTorch loop
    python examples/own_training.py module    # your own LightningModule

Neither uses an rlzoo algorithm. Each takes a few minutes on a CPU, and prints the validation
accuracy before and after training.
"""

import sys
from itertools import islice

import torch
from lightning import LightningModule, Trainer, seed_everything
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo import GVM, RolloutDataModule
from rlzoo.learning.advantages import group_advantages
from rlzoo.models.logprobs import response_scores
from rlzoo.models.policy import load_policy
from rlzoo.types import Rollouts, collate

NUM_STEPS = 96
LEARNING_RATE = 2e-4


def policy_gradient_loss(policy: PreTrainedModel, rollouts: Rollouts) -> Tensor:
    """Returns GRPO's on-policy loss, with the sampler's selection and loss weights."""
    compared = rollouts.baseline_mask
    advantages = torch.zeros(len(rollouts))
    rewards = rollouts.rewards[compared]
    advantages[compared] = group_advantages(rewards, rollouts.group_ids[compared])

    indices = rollouts.selected.nonzero()[:, 0].tolist()
    if not indices:
        # The sampler has filtered out the whole step, so no weight gets a gradient.
        return torch.zeros((), requires_grad=True)
    batch = collate(rollouts.rows(indices)).to(policy.device)
    logprobs = response_scores(policy, batch, temperature=1.0).logprobs  # [B, T]
    advantages = advantages[indices, None].to(policy.device)  # [B, 1]
    weights = rollouts.weights[indices, None].to(policy.device) * batch.response_mask  # [B, T]
    return -(weights * advantages * logprobs).sum() / weights.sum()


def train_in_a_loop(policy: PreTrainedModel, data: RolloutDataModule, num_steps: int) -> None:
    optimizer = torch.optim.AdamW(policy.parameters(), lr=LEARNING_RATE)
    for rollouts in islice(data.rollouts(policy), num_steps):
        policy_gradient_loss(policy, rollouts).backward()
        optimizer.step()
        optimizer.zero_grad()


class PolicyGradient(LightningModule):
    """An ordinary LightningModule. The data module generates with its attribute `policy`."""

    def __init__(self, policy: PreTrainedModel) -> None:
        super().__init__()
        self.policy = policy

    def training_step(self, rollouts: Rollouts, batch_idx: int) -> Tensor:
        self.log_dict(self.trainer.datamodule.rollout_metrics)
        return policy_gradient_loss(self.policy, rollouts)

    def validation_step(self, rollouts: Rollouts, batch_idx: int) -> None:
        self.log("val/accuracy", rollouts.correct.float().mean(), batch_size=len(rollouts))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=LEARNING_RATE)


def validation_accuracy(policy: PreTrainedModel, data: RolloutDataModule) -> float:
    trainer = Trainer(accelerator="cpu", logger=False, enable_progress_bar=False)
    (metrics,) = trainer.validate(PolicyGradient(policy), datamodule=data, verbose=False)
    return metrics["val/accuracy"]


def main(mode: str, seed: int = 1) -> tuple[float, float]:
    """Trains in a "loop" or a "module", and returns the accuracy before and after."""
    seed_everything(seed)
    policy = load_policy("tiny").train()
    sizes = {"prompts_per_epoch": 32, "responses_per_step": 64}
    sampler = GVM() if mode == "loop" else None
    data = RolloutDataModule("arithmetic", reward="math", sampler=sampler, **sizes)
    before = validation_accuracy(policy, data)
    if mode == "loop":
        train_in_a_loop(policy, data, NUM_STEPS)
    else:
        trainer = Trainer(
            accelerator="cpu",
            max_steps=NUM_STEPS,
            limit_val_batches=0,
            callbacks=[GVM()],
        )
        trainer.fit(PolicyGradient(policy), datamodule=data)
    after = validation_accuracy(policy, data)
    print(f"Validation accuracy: {before:.1%} before training, {after:.1%} after.")
    return before, after


if __name__ == "__main__":
    if sys.argv[1:] not in (["loop"], ["module"]):
        sys.exit("usage: python examples/own_training.py loop|module")
    main(sys.argv[1])
