"""Under FSDP, a checkpoint before the first update leaves the optimizer as it was."""

import pytest
import torch
from lightning import Callback, Trainer

from rlzoo import GRPO, RolloutDataModule
from rlzoo.strategies import FSDP
from tests.helpers import forked
from tests.simulated_gpu.short_runs import by_parity

pytestmark = pytest.mark.slow


class EmptyAtFirst(GRPO):
    def build_models(self):
        """Adds what FSDP must handle too: containers, and blocks within blocks."""
        super().build_models()
        self.heads = torch.nn.ModuleList([torch.nn.Linear(2, 2)]).requires_grad_(False)
        self.scales = torch.nn.ParameterList([torch.ones(1)])
        self.policy._no_split_modules = ["Qwen2DecoderLayer", "Qwen2MLP"]

    def compute_advantages(self, rollouts):
        return torch.full((len(rollouts),), float(rollouts.rollout_step)) * self.scales[0].detach()


class SaveFirstEpoch(Callback):
    def __init__(self, path):
        self.path = path

    def on_train_epoch_end(self, trainer, algo):
        if trainer.current_epoch == 0:
            trainer.save_checkpoint(self.path)


def check_step_counts(rank, path):
    sizes = {"prompts_per_epoch": 1, "responses_per_prompt": 2, "responses_per_step": 2}
    quiet = {"logger": False, "enable_checkpointing": False, "limit_val_batches": 0}
    for resumed in (None, path):
        data = RolloutDataModule(reward=by_parity, max_response_tokens=2, num_val=1, **sizes)
        algo = EmptyAtFirst("tiny", updates=1)
        callbacks = [SaveFirstEpoch(path)]
        trainer = Trainer(
            accelerator="cpu", strategy=FSDP(), max_epochs=2, callbacks=callbacks, **quiet
        )
        trainer.fit(algo, datamodule=data, ckpt_path=resumed)
        assert algo.ledger.updates == 1
        (optimizer,) = trainer.optimizers
        assert {int(state["step"]) for state in optimizer.state.values()} == {1}, resumed


def test_early_checkpoint_adds_no_step_to_adam(tmp_path):
    forked.on_ranks(check_step_counts, (tmp_path / "first.ckpt",), 1)
