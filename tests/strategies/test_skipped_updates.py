"""DeepSpeed speaks of an overflow only if a gradient is not finite."""

from unittest import mock

import pytest
import torch
from lightning import Trainer

from rlzoo import GRPO, DeepSpeed, RolloutDataModule
from rlzoo.utils.ranks import exchange_timeout
from tests.helpers import forked
from tests.simulated_gpu.short_runs import by_parity

pytestmark = pytest.mark.slow


class EmptyThenInfinite(GRPO):
    def compute_advantages(self, rollouts):
        return torch.full((len(rollouts),), float(rollouts.rollout_step))

    def policy_loss(self, logprobs, batch):
        return (batch.advantages * logprobs).sum() * (torch.inf if self.rollout_step else 1)


def count_overflows(rank, stage, precision):
    sizes = {"prompts_per_epoch": 2, "responses_per_prompt": 2, "responses_per_step": 2}
    data = RolloutDataModule(reward=by_parity, max_response_tokens=2, num_val=1, **sizes)
    algo = EmptyThenInfinite("tiny", updates=1)
    quiet = {"logger": False, "enable_checkpointing": False, "limit_val_batches": 0}
    strategy = DeepSpeed(stage, timeout=777)
    trainer = Trainer(
        accelerator="cpu", strategy=strategy, precision=precision, max_epochs=1, **quiet
    )
    with mock.patch("deepspeed.runtime.fp16.loss_scaler.log_dist") as log:
        trainer.fit(algo, datamodule=data)
    assert algo.ledger.counts["skipped/empty"] == algo.ledger.counts["skipped/non_finite"] == 1
    assert sum("OVERFLOW" in call.args[0] for call in log.call_args_list) == 1
    # DeepSpeed makes a process group of its own, which must have the strategy's time-out too.
    assert exchange_timeout(trainer.optimizers[0].dp_process_group).total_seconds() == 777


@pytest.mark.sweep("2-bf16-mixed")
@pytest.mark.deepspeed
@pytest.mark.parametrize("stage, precision", [(2, "32-true"), (2, "bf16-mixed"), (3, "32-true")])
def test_empty_update_is_no_overflow(stage, precision):
    forked.on_ranks(count_overflows, (stage, precision), 1)
