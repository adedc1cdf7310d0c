"""Trains the tiny policy with your own code, on rollouts from rlzoo's data module and GVM.

    python examples/own_training.py loop      # a plain PyTorch loop
    python examples/own_training.py module    # your own LightningModule
    python examples/own_training.py module --devices 2 --strategy zero2 --save outputs/own

No rlzoo algorithm is involved. Each command takes a few minutes on a CPU, and prints the validation
accuracy before and after training.
"""

import argparse
from functools import partial
from itertools import islice

import torch
from lightning import LightningModule, Trainer, seed_everything
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo import FSDP, GVM, DeepSpeed, RolloutDataModule, microbatched_loss
from rlzoo.learning.advantages import group_advantages
from rlzoo.models.logprobs import response_scores
from rlzoo.models.policy import load_policy
from rlzoo.types import RolloutBatch, Rollouts

NUM_STEPS = 96
LEARNING_RATE = 2e-4
STRATEGIES = {
    "auto": lambda: "auto",
    "ddp": lambda: "ddp",
    "zero1": partial(DeepSpeed, stage=1),
    "zero2": partial(DeepSpeed, stage=2),
    "zero3": partial(DeepSpeed, stage=3),
    "fsdp": FSDP,
}


def grpo_advantages(rollouts: Rollouts) -> Tensor:
    """Returns the advantage of each response, [N]. Every rank has the whole step."""
    compared = rollouts.baseline_mask
    rewards = rollouts.rewards[compared]
    advantages = torch.zeros(len(rollouts))
    advantages[compared] = group_advantages(rewards, rollouts.group_ids[compared])
    return advantages


def policy_gradient_loss(policy: PreTrainedModel, batch: RolloutBatch) -> Tensor:
    """Returns a microbatch's part of GRPO's on-policy loss, with the sampler's weights."""
    logprobs = response_scores(policy, batch, temperature=1.0).logprobs  # [B, T]
    # The divisor covers the whole step. With a mean over this microbatch, the gradient would depend
    # on the numbers of microbatches and ranks.
    return -(batch.weights * batch.advantages * logprobs).sum() / batch.divisor


def train_in_a_loop(policy: PreTrainedModel, data: RolloutDataModule, num_steps: int) -> None:
    optimizer = torch.optim.AdamW(policy.parameters(), lr=LEARNING_RATE)
    loss_fn = partial(policy_gradient_loss, policy)
    for rollouts in islice(data.rollouts(policy), num_steps):
        advantages = grpo_advantages(rollouts)
        loss = microbatched_loss(
            policy, rollouts, loss_fn, needs_forward=advantages != 0, advantages=advantages
        )
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


class PolicyGradient(LightningModule):
    """An ordinary LightningModule. The data module generates with its attribute `policy`."""

    def __init__(self, policy: PreTrainedModel, max_tokens: int | None = None) -> None:
        super().__init__()
        self.policy = policy
        self.max_tokens = max_tokens

    def training_step(self, rollouts: Rollouts, batch_idx: int) -> Tensor:
        self.log_dict(self.trainer.datamodule.rollout_metrics)
        advantages = grpo_advantages(rollouts)
        return microbatched_loss(
            self,
            rollouts,
            partial(policy_gradient_loss, self.policy),
            max_tokens=self.max_tokens,
            needs_forward=advantages != 0,
            advantages=advantages,
        )

    def validation_step(self, rollouts: Rollouts, batch_idx: int) -> None:
        accuracy = rollouts.correct.float().mean()
        # With sync_dist on GPUs, log a number: NCCL can't reduce a tensor that is on the CPU.
        self.log("val/accuracy", float(accuracy), batch_size=len(rollouts), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=LEARNING_RATE)


def main(
    mode: str, seed: int = 1, devices: int = 1, strategy: str = "auto", save: str | None = None
) -> tuple[float, float]:
    """Trains in a "loop" or a "module", and returns the accuracy before and after."""
    seed_everything(seed)
    module = PolicyGradient(load_policy("tiny").train())
    sizes = {"prompts_per_epoch": 32, "responses_per_step": 64}
    data = RolloutDataModule("arithmetic", reward="math", **sizes)
    trainer = Trainer(
        accelerator="cpu",
        devices=devices,
        strategy=STRATEGIES[strategy](),
        max_steps=NUM_STEPS,
        check_val_every_n_epoch=8,
        num_sanity_val_steps=0,
        callbacks=[GVM()],
    )
    before = trainer.validate(module, datamodule=data, verbose=False)[0]["val/accuracy"]
    if mode == "loop":
        # The data module keeps the sampler that it got from the Trainer.
        train_in_a_loop(module.policy, data, NUM_STEPS)
    else:
        trainer.fit(module, datamodule=data)
    if save is not None:
        data.save_policy(save)
    after = trainer.validate(module, datamodule=data, verbose=False)[0]["val/accuracy"]
    trainer.print(f"Validation accuracy: {before:.1%} before training, {after:.1%} after.")
    return before, after


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("mode", choices=["loop", "module"])
    parser.add_argument("--devices", type=int, default=1, help="the number of processes")
    parser.add_argument("--strategy", choices=STRATEGIES, default="auto")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--save", help="a folder for the trained policy")
    arguments = parser.parse_args()
    if arguments.mode == "loop" and (arguments.devices, arguments.strategy) != (1, "auto"):
        parser.error("--devices and --strategy need the mode `module`")
    main(**vars(arguments))
