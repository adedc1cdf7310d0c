"""A user's own training of the tiny policy, in steps of a few short responses."""

from contextlib import closing
from functools import partial
from itertools import islice

import torch
from lightning import LightningModule, Trainer

from examples.own_training import grpo_advantages, policy_gradient_loss
from rlzoo import RolloutDataModule, microbatched_loss
from rlzoo.models.logprobs import response_scores
from rlzoo.models.policy import load_policy
from rlzoo.types import collate

# Three steps per epoch. The example's loss assumes the default temperature.
SETTINGS = {"prompts_per_epoch": 6, "responses_per_prompt": 6, "responses_per_step": 12}
SETTINGS |= {"num_train": 32, "num_val": 2, "val_responses": 2, "max_response_tokens": 12}
SETTINGS |= {"engine": "transformers", "seed": 0}
LR = 0.02


def is_even(completions, **_):
    return [float(sum(map(ord, str(completion))) % 2 == 0) for completion in completions]


def make_data(**settings):
    return RolloutDataModule("arithmetic", **{"reward": is_even} | SETTINGS | settings)


def make_policy():
    return load_policy("tiny").train()


def make_trainer(folder, **options):
    defaults = {"accelerator": "cpu", "devices": 1, "default_root_dir": folder, "logger": False}
    defaults |= {"enable_checkpointing": False, "limit_val_batches": 0}
    return Trainer(enable_progress_bar=False, enable_model_summary=False, **defaults | options)


@torch.no_grad()
def logprob_gap(policy, rollouts):
    """The largest difference between the engine's log-probs and the policy's, in nats."""
    batch = collate(rollouts.rows()).to(policy.device)
    logprobs = response_scores(policy, batch, 1.0).logprobs
    return float(((logprobs - batch.engine_logprobs) * batch.response_mask).abs().max())


def step_loss(module, rollouts, **options):
    """The example's loss of a whole step, for a policy or a LightningModule."""
    loss_fn = partial(policy_gradient_loss, getattr(module, "policy", module))
    advantages = grpo_advantages(rollouts)
    return microbatched_loss(module, rollouts, loss_fn, advantages=advantages, **options)


def train_in_loop(policy, data, num_steps, lr=LR):
    """Returns each step's rollouts, and their log-prob gap at the time."""
    optimizer = torch.optim.SGD(policy.parameters(), lr)
    steps = []
    with closing(data.rollouts(policy)) as stream:
        for rollouts in islice(stream, num_steps):
            steps.append((rollouts, logprob_gap(policy, rollouts)))
            step_loss(policy, rollouts).backward()
            optimizer.step()
            optimizer.zero_grad()
    return steps


class OwnModule(LightningModule):
    def __init__(self, policy=None):
        super().__init__()
        self.policy = make_policy() if policy is None else policy
        self.steps = []

    def training_step(self, rollouts, batch_idx):
        self.steps.append((rollouts, logprob_gap(self.policy, rollouts)))
        return step_loss(self, rollouts)

    def validation_step(self, rollouts, batch_idx):
        self.log("val/gap", logprob_gap(self.policy, rollouts), batch_size=len(rollouts))
        self.log("val/loss", step_loss(self, rollouts), batch_size=len(rollouts))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), LR, momentum=0.5)


def responses_of(steps):
    return [[response.tolist() for response in rollouts.responses] for rollouts, _ in steps]


def largest_gap(steps):
    return max(gap for _, gap in steps)


def distance(policy, other):
    """The largest difference of a weight."""
    pairs = zip(policy.parameters(), other.parameters(), strict=True)
    return max(float((a.detach().cpu() - b.detach().cpu()).abs().max()) for a, b in pairs)
