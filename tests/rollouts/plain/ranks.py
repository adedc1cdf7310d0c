"""Fits a user's own modules on several ranks, and records what each rank saw.

`python -m tests.rollouts.plain.ranks FOLDER CASES` is one rank. It fits each case in turn.
"""

import json
import os
import signal
import sys
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from lightning import Callback, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from peft import LoraConfig, get_peft_model
from torch.nn.utils.rnn import pad_sequence

from examples.own_training import PolicyGradient, grpo_advantages, policy_gradient_loss
from rlzoo import FSDP, GVM, PODS, DeepSpeed, microbatched_loss
from rlzoo.models.gather import full_state
from rlzoo.models.logprobs import response_scores
from tests.helpers import forked
from tests.rollouts.plain.small_training import LR, is_even, make_data, make_policy, make_trainer

NUM_STEPS = 4
# Some steps of the example have a larger gradient norm, and some a smaller one.
CLIP = 1.0
STRATEGIES = {
    "auto": lambda: "auto",
    "ddp": lambda: "ddp",
    "ddp_unused": lambda: "ddp_find_unused_parameters_true",
    "zero1": partial(DeepSpeed, stage=1),
    "zero2": partial(DeepSpeed, stage=2),
    "zero2_offload": partial(DeepSpeed, stage=2, offload=True),
    "zero3": partial(DeepSpeed, stage=3, persistence_threshold=0),
    "fsdp": FSDP,
}


class Case(NamedTuple):
    strategy: str = "auto"
    module: str = "Example"
    sampler: str = "gvm"
    clip: float | None = None
    accumulate: int = 1
    # With LoRA, the dropout of its adapters.
    lora: float | None = None
    # Whether only one response trains in the second step, and none in the third.
    is_sparse: bool = False
    precision: str = "32-true"
    engine: str = "transformers"
    accelerator: str = "cpu"
    num_nodes: int = 1
    # "kill" or "raise" ends rank 1 in the last step, and "resume" continues from the step before.
    event: str | None = None
    # Whether to validate before and after the fit, with the same Trainer.
    validates: bool = False
    # Whether to fit for one more step afterwards, with a new optimizer.
    refits: bool = False

    @property
    def name(self):
        changed = {k: x for k, x in self._asdict().items() if x != self._field_defaults[k]}
        return "-".join(key if x is True else str(x) for key, x in changed.items()) or "default"


class Example(PolicyGradient):
    """The example with SGD, since Adam would hide a gradient that has the wrong scale."""

    def __init__(self, case):
        super().__init__(build_policy(case))
        self.case = case

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), LR, momentum=0.5)


class Late(Example):
    """Builds its policy as Lightning recommends for large models, and reads the run's length."""

    def __init__(self, case):
        PolicyGradient.__init__(self, None)
        self.case = case

    def configure_model(self):
        if self.policy is None:
            self.policy = build_policy(self.case)

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        length = self.trainer.estimated_stepping_batches
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, length)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class Direct(Example):
    """Takes its own share of the step, and calls the model as transformers documents."""

    def training_step(self, rollouts, batch_idx):
        scale = grpo_advantages(rollouts) * rollouts.weights / rollouts.lengths.sum()
        mine = range(len(rollouts))[self.global_rank :: self.trainer.world_size]
        prompts = [torch.tensor(rollouts.prompt_ids(i)) for i in mine]
        rows = [torch.cat([x, rollouts.responses[i]]) for x, i in zip(prompts, mine, strict=True)]
        ids = pad_sequence(rows, batch_first=True)
        logits = self.policy(input_ids=ids, use_cache=False).logits[:, :-1]
        logprobs = logits.log_softmax(-1).gather(-1, ids[:, 1:, None])[..., 0]
        spans = zip(logprobs, prompts, rows, strict=True)
        sums = torch.stack([x[len(prompt) - 1 : len(row) - 1].sum() for x, prompt, row in spans])
        return -(scale[list(mine)] * sums).sum() * self.trainer.world_size


class TwoLosses(Example):
    """Adds a second loss, which reads a frozen reference and a parameter outside of any model."""

    def __init__(self, case):
        super().__init__(case)
        self.reference = make_policy().eval().requires_grad_(False)
        # Without a seed, the ranks would draw different values. Those of rank 0 must win.
        rank = int(os.environ.get("RANK", 0))
        self.coefficients = torch.nn.Parameter(torch.tensor([0.5, 0.1]) + rank)

    def penalty(self, batch):
        with torch.no_grad():
            reference = response_scores(self.reference, batch, 1.0).logprobs
        log_ratios = response_scores(self.policy, batch, 1.0).logprobs - reference
        slope, offset = self.coefficients
        return (batch.weights * (slope * log_ratios + offset) ** 2).sum() / batch.divisor

    def training_step(self, rollouts, batch_idx):
        loss = super().training_step(rollouts, batch_idx)
        return loss + microbatched_loss(self, rollouts, self.penalty, max_tokens=self.max_tokens)

    def configure_optimizers(self):
        trained = [x for x in self.parameters() if x.requires_grad]
        # On a GPU, foreach=True is the default.
        return torch.optim.SGD(trained, LR, momentum=0.5, foreach=True)


class Manual(Example):
    """Makes two updates per step, and clips only the first."""

    def __init__(self, case):
        super().__init__(case)
        self.automatic_optimization = False

    def training_step(self, rollouts, batch_idx):
        optimizer = self.optimizers()
        for clip in (CLIP / 2, None):
            self.manual_backward(super().training_step(rollouts, batch_idx))
            if clip:
                self.clip_gradients(optimizer, clip)
            optimizer.step()
            optimizer.zero_grad()


class TwoBackwards(Manual):
    def training_step(self, rollouts, batch_idx):
        for _ in range(2):
            self.manual_backward(Example.training_step(self, rollouts, batch_idx))


class TwoOptimizers(Manual):
    """Subtracts a learned baseline, which has an optimizer of its own."""

    def __init__(self, case):
        super().__init__(case)
        self.critic = torch.nn.Linear(1, 1)

    def values(self, prompt_lengths):
        return self.critic(prompt_lengths[:, None].float() / 64)

    def critic_loss(self, batch):
        errors = self.values(batch.prompt_lengths) - batch.rewards
        return (batch.weights * errors**2).sum() / batch.divisor

    def training_step(self, rollouts, batch_idx):
        lengths = torch.tensor([len(rollouts.prompt_ids(i)) for i in range(len(rollouts))])
        with torch.no_grad():
            advantages = rollouts.rewards - self.values(lengths)[:, 0]
        loss_fns = partial(policy_gradient_loss, self.policy), self.critic_loss
        for optimizer, loss_fn in zip(self.optimizers(), loss_fns, strict=True):
            options = {"max_tokens": self.max_tokens, "advantages": advantages}
            self.manual_backward(microbatched_loss(self, rollouts, loss_fn, **options))
            optimizer.step()
            optimizer.zero_grad()

    def configure_optimizers(self):
        policy_optimizer = torch.optim.SGD(self.policy.parameters(), LR, momentum=0.5)
        return policy_optimizer, torch.optim.Adam(self.critic.parameters(), 0.05)


def build_policy(case):
    if case.lora is None:
        return make_policy()
    targets = ["q_proj", "v_proj"]
    config = LoraConfig(r=4, lora_alpha=64, lora_dropout=case.lora, target_modules=targets)
    return get_peft_model(make_policy(), config).train()


class Observer(Callback):
    """Records each step, and gives each of several ranks at least three microbatches."""

    def __init__(self, case):
        self.case = case
        self.steps = []
        self.num_passes = []
        self.num_scored = 0
        self.norms = []
        self.weights = None

    def reward(self, completions, **_):
        self.num_scored += len(completions)
        return is_even(completions)

    def on_train_batch_start(self, trainer, module, rollouts, batch_idx):
        step = rollouts.rollout_step
        if self.case.is_sparse and step in (1, 2):
            kept = grpo_advantages(rollouts).abs().argmax()
            rollouts.selected = (torch.arange(len(rollouts)) == kept) & (step == 1)
        if trainer.world_size > 1:
            module.max_tokens = 2 * min(map(rollouts.num_tokens, range(len(rollouts))))
        costs = [trainer.datamodule.rollout_metrics[name] for name in ("responses", "tokens")]
        responses = [response.tolist() for response in rollouts.responses]
        self.steps.append((rollouts.group_ids.tolist(), responses, costs))
        self.num_passes.append(0)

    def on_before_backward(self, trainer, module, loss):
        self.num_passes[-1] += 1
        if trainer.datamodule.rollout_step == NUM_STEPS and trainer.global_rank == 1:
            if self.case.event == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            if self.case.event == "raise":
                raise ZeroDivisionError

    def on_before_optimizer_step(self, trainer, module, optimizer):
        if trainer.world_size == 1:
            gradients = [x.grad for x in module.parameters() if x.grad is not None]
            self.norms.append(float(torch.nn.utils.get_total_norm(gradients)))

    def on_train_end(self, trainer, module):
        self.weights = {name: x.clone() for name, x in full_state(module, keep=True).items()}


def fit(case, folder, num_ranks=1):
    """Returns what this rank saw. The last checkpoint is the one before the last step."""
    seed_everything(0, verbose=False)
    observer = Observer(case)
    module = globals()[case.module](case)
    data = make_data(reward=observer.reward, engine=case.engine)
    saves = num_ranks > 1 and module.automatic_optimization and case.accumulate == 1
    checkpoints = folder / case._replace(event=None).name
    saver = ModelCheckpoint(checkpoints, "{step}", every_n_train_steps=NUM_STEPS - 1)
    sampler = GVM(reuse=True) if case.sampler == "gvm" else PODS(group_size=3)
    updates_per_step = 1 if module.automatic_optimization else 2
    trainer = make_trainer(
        folder,
        accelerator=case.accelerator,
        devices=num_ranks // case.num_nodes,
        num_nodes=case.num_nodes,
        strategy=STRATEGIES[case.strategy](),
        precision=case.precision,
        max_steps=NUM_STEPS * updates_per_step // case.accumulate,
        gradient_clip_val=case.clip,
        accumulate_grad_batches=case.accumulate,
        limit_val_batches=1,
        num_sanity_val_steps=0,
        enable_checkpointing=saves,
        callbacks=[sampler, observer, *[saver] * saves],
    )
    if case.validates:
        trainer.validate(module, datamodule=data, verbose=False)
    resumed = checkpoints / f"step={NUM_STEPS - 1}.ckpt" if case.event == "resume" else None
    trainer.fit(module, datamodule=data, ckpt_path=resumed, weights_only=True)
    if case.validates:
        trainer.validate(module, datamodule=data, verbose=False)
    if case.refits:
        trainer.fit_loop.epoch_loop.max_steps += 1
        trainer.fit(module, datamodule=data)
    data.save_policy(folder / case.name / "policy")
    seen = dict(vars(observer))
    del seen["case"], seen["log"], seen["log_dict"]
    seen["val_tokens"] = data.rollout_metrics.get("tokens/val")
    seen["buffer_dtypes"] = {str(buffer.dtype) for buffer in module.buffers()}
    return seen


def fit_on_rank(cases, folder):
    for case in cases:
        seen = fit(case, folder, num_ranks=2)
        torch.save(seen, folder / f"{case.name}.{torch.distributed.get_rank()}.pt")


def read_results(case, folder):
    return [torch.load(folder / f"{case.name}.{rank}.pt", weights_only=False) for rank in (0, 1)]


def launch(cases, folder):
    """Runs two ranks until both have ended, and returns them."""
    arguments = [str(folder), json.dumps(cases)]
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(forked.free_port()), "WORLD_SIZE": "2"}
    programs = []
    for rank in (0, 1):
        node, local_rank = (rank, 0) if cases[0].num_nodes == 2 else (0, rank)
        own = {"RANK": str(rank), "NODE_RANK": str(node), "LOCAL_RANK": str(local_rank)}
        variables = os.environ | shared | own
        log = folder / f"rank{rank}.log"
        programs.append(forked.Program(__spec__.name, arguments, log, variables=variables))
    try:
        for program in programs:
            program.wait(400)
    finally:
        for program in programs:
            program.send_signal(signal.SIGKILL)
    return programs


def fit_on_ranks(cases, folder):
    """Returns the results of both ranks for each case."""
    for program in launch(cases, folder):
        assert program.returncode == 0, program.said.read_text()[-3000:]
    return {case: read_results(case, folder) for case in cases}


if __name__ == "__main__":
    fit_on_rank([Case(*values) for values in json.loads(sys.argv[2])], Path(sys.argv[1]))
