"""All ranks call `on_save_checkpoint` for the best weights, as they do for any checkpoint."""

import pytest
import torch
from lightning import Callback

import rlzoo
from rlzoo.models.checkpoints import WEIGHTS_ALONE, read_state
from rlzoo.models.policy import load_policy
from tests.helpers import warm
from tests.loop.whole_runs import run

pytestmark = [pytest.mark.slow, pytest.mark.deepspeed]

NORM = "model.norm.weight"
STRATEGIES = ["ddp", "deepspeed_zero1", "deepspeed_zero2", "deepspeed_zero3", "fsdp"]


def gather_ranks(module):
    return module.all_gather(module.global_rank).tolist()


class GatheringCallback(Callback):
    def on_save_checkpoint(self, trainer, pl_module, checkpoint):
        checkpoint["callback_ranks"] = gather_ranks(pl_module)


class Gathering(rlzoo.GRPO):
    """Its reference has moved, so rlzoo's own hook gathers shards too."""

    def compute_advantages(self, rollouts):
        self.reset_reference(rate=0.5)
        return super().compute_advantages(rollouts)

    def configure_callbacks(self):
        return [*super().configure_callbacks(), GatheringCallback()]

    def on_save_checkpoint(self, checkpoint):
        if checkpoint.get(WEIGHTS_ALONE):
            assert f"policy.{NORM}" in checkpoint["state_dict"]
        checkpoint["module_ranks"] = gather_ranks(self)


@pytest.mark.heavy
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_save_hooks_may_gather(strategy, tmp_path):
    algorithm = ("algo=tests.callbacks.test_best_weights.Gathering", "algo.kl_coef=0.1")
    ranks = ("trainer.devices=2", f"strategy={strategy}", "strategy.timeout=60")
    one_step = ("limits.max_responses=16", "report=false")
    run(tmp_path / "run", *warm.TOY, *algorithm, *ranks, *one_step)
    best = read_state(tmp_path / "run" / "checkpoints" / "weights_000001.ckpt")
    assert best["callback_ranks"] == [0, 1]
    assert best["module_ranks"] == [0, 1]
    assert torch.equal(best["reset_reference"][NORM], load_policy("tiny").state_dict()[NORM])
