"""Two ranks train and log as one process does, under every strategy that is accepted."""

import os
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from lightning import Callback

import rlzoo
from rlzoo import GRPO
from rlzoo.errors import UserError
from tests.helpers.forked import forks_for_spawn, free_port, on_ranks
from tests.lightning_table.programs import (
    SMALL_MICROBATCHES,
    fit,
    make_algo,
    make_data,
    make_trainer,
)
from tests.lightning_table.strategy_names import DDP_NAMES

pytestmark = pytest.mark.slow
ZERO = [pytest.param(name, marks=pytest.mark.deepspeed) for name in ("zero2", "zero3")]
COMPARED = ("reward", "grad_norm", "tokens", "val/reward", "mine/responses", "mine/tokens")


class Logs(GRPO):
    def compute_advantages(self, rollouts):
        self.log("mine/responses", len(rollouts), reduce_fx="sum")
        return super().compute_advantages(rollouts)

    def policy_loss(self, logprobs, batch):
        self.log("mine/tokens", batch.response_mask.sum(), reduce_fx="sum", sync_dist=True)
        self.log("mine/shortest", batch.response_mask.sum(1).min(), reduce_fx="min")
        return super().policy_loss(logprobs, batch)


class Saves(Callback):
    def __init__(self, folder):
        self.folder = folder

    def on_train_end(self, trainer, algo):
        metrics = {name: float(trainer.callback_metrics[name]) for name in COMPARED}
        metrics["shortest"] = float(trainer.callback_metrics["mine/shortest"])
        torch.save((trainer.world_size, metrics), self.folder / f"{trainer.global_rank}.pt")


def train(folder, **settings):
    algo = make_algo(Logs, tokens_per_microbatch=SMALL_MICROBATCHES)
    return fit(folder, Saves(folder), algo=algo, enable_checkpointing=False, **settings)


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    folder = tmp_path_factory.mktemp("one")
    assert type(train(folder, strategy="auto").strategy).__name__ == "SingleDeviceStrategy"
    _, metrics = torch.load(folder / "0.pt")
    assert metrics["mine/responses"] == 8 and metrics["shortest"] > 0
    return metrics


def check_ranks(folder, expected):
    for rank in range(2):
        world_size, metrics = torch.load(folder / f"{rank}.pt")
        assert world_size == 2 and metrics == pytest.approx(expected, rel=1e-4)


def as_launched(rank, port, folder, name):
    """A rank that torchrun has started, on a machine of its own."""
    os.environ.update(
        TORCHELASTIC_RUN_ID="test", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), WORLD_SIZE="2"
    )
    os.environ.update(LOCAL_WORLD_SIZE="1", LOCAL_RANK="0", RANK=str(rank), GROUP_RANK=str(rank))
    own = {"fsdp": rlzoo.FSDP, "zero2": rlzoo.DeepSpeed, "zero3": partial(rlzoo.DeepSpeed, stage=3)}
    settings = {"strategy": own[name]() if name in own else name, "devices": 1, "num_nodes": 2}
    trainer = train(folder, sync_batchnorm=name == "ddp", use_distributed_sampler=True, **settings)
    assert (trainer.strategy._layer_sync is not None) == (name == "ddp")
    algo = trainer.lightning_module
    in_fit = float(trainer.callback_metrics["val/reward"])
    (metrics,) = trainer.validate(algo, datamodule=trainer.datamodule, verbose=False)
    assert metrics["val/reward"] == pytest.approx(in_fit)
    (metrics,) = trainer.test(algo, datamodule=trainer.datamodule, verbose=False)
    assert 0 < metrics["test/reward"] < 1


def as_launcher(rank, folder, name):
    """A process in which Lightning starts the ranks. Only ddp_spawn itself imports all anew."""
    # Unlike a user's launcher, this process is a fork. The CUDA build of torch marks it as unable
    # to use CUDA, and Lightning would then refuse to fork, even for a run on CPUs.
    torch.cuda._is_in_bad_fork = lambda: False
    with nullcontext() if name == "ddp_spawn" else forks_for_spawn():
        train(folder, strategy=name, devices=2)


@pytest.mark.sweep("ddp")
@pytest.mark.parametrize("name", [*DDP_NAMES, "fsdp", *ZERO])
def test_two_ranks_train_and_log_as_one(name, expected, tmp_path):
    if any(method in name for method in ("spawn", "fork", "notebook")):
        on_ranks(as_launcher, (tmp_path, name), 1)
    else:
        on_ranks(as_launched, (free_port(), tmp_path, name), 2)
    check_ranks(tmp_path, expected)


@pytest.mark.deepspeed
@pytest.mark.parametrize("hook", ["training_step", "backward"])
def test_hook_that_deepspeed_calls_differently_is_refused(hook, tmp_path):
    kind = type("Mine", (GRPO,), {hook: lambda *args: None, "__module__": __name__})
    trainer = make_trainer(tmp_path, strategy=rlzoo.DeepSpeed())
    with pytest.raises(UserError, match=f"Mine.{hook} under DeepSpeed.*total_loss"):
        trainer.fit(make_algo(kind), datamodule=make_data())
