"""ZeRO-3 with DeepSpeed's buckets scaled down to the tiny policy, so that it prefetches as it does
for a large one. Passes outside its engine are followed by gathers."""

import pytest
import torch
from lightning import Trainer

from rlzoo import GRPO, GVM, DeepSpeed, RolloutDataModule
from rlzoo.models.gather import full_state
from tests.helpers import forked
from tests.simulated_gpu.short_runs import by_parity

pytestmark = [pytest.mark.slow, pytest.mark.deepspeed]
SCALED = {"stage3_max_reuse_distance": 120_000, "stage3_max_live_parameters": 120_000}
RUNS = {  # settings of the algorithm, and whether GVM measures gradients
    "step_kl": ({"lr": "auto"}, False),
    "pilots_and_reference": ({"lr": "auto", "kl_coef": 0.1}, True),
    "adapters": ({"lr": "auto", "kl_coef": 0.1, "lora": {"r": 2}}, False),
}


def trained_weights(name, prefetch_bucket_size):
    settings, has_pilots = RUNS[name]
    sizes = {"prompts_per_epoch": 2, "responses_per_prompt": 4, "responses_per_step": 8}
    sampler = GVM(pilots=2) if has_pilots else "uniform"
    data = RolloutDataModule(
        reward=by_parity, sampler=sampler, max_response_tokens=4, num_val=1, seed=0, **sizes
    )
    algo = GRPO("tiny", updates=1, seed=0, **settings)
    options = SCALED | {"stage3_prefetch_bucket_size": prefetch_bucket_size}
    strategy = DeepSpeed(stage=3, persistence_threshold=1000, options=options)
    quiet = {"logger": False, "enable_checkpointing": False, "limit_val_batches": 0}
    Trainer(accelerator="cpu", strategy=strategy, max_epochs=4, **quiet).fit(algo, datamodule=data)
    assert algo.ledger.counts["updates"] >= 3
    return full_state(algo.policy, keep=True)


def compare(rank, name):
    prefetched = trained_weights(name, 8000)
    torch.testing.assert_close(prefetched, trained_weights(name, 0), rtol=0, atol=0)


@pytest.mark.sweep("step_kl")
@pytest.mark.parametrize("name", RUNS)
def test_prefetching_changes_no_weight(name):
    forked.on_ranks(compare, (name,), 1)
