"""A subclass's settings and NumPy values come back from every reader of checkpoints."""

import collections
from contextlib import ExitStack
from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch
from lightning import Trainer
from omegaconf import ListConfig, OmegaConf

import rlzoo
from rlzoo.errors import UserError
from rlzoo.export import export
from tests.helpers import forked
from tests.helpers.toy_runs import LAST, assert_same_policy, train, varied

pytestmark = pytest.mark.slow

STRATEGIES = {"file": lambda: "auto", "zero2": lambda: rlzoo.DeepSpeed(2), "fsdp": rlzoo.FSDP}


class Baseline(rlzoo.GRPO):
    def __init__(self, *args, average=None, **kwargs):
        super().__init__(*args, **kwargs)
        self.own = {"average": average, "mean": np.float32(average.start), "sum": np.zeros(1)}

    def compute_advantages(self, rollouts):
        self.own["sum"] += rollouts.rewards.numpy().mean()
        self.own["mean"] += self.own["average"].rates[0] * self.own["sum"].item()
        return rollouts.rewards - float(self.own["mean"])

    def on_save_checkpoint(self, checkpoint):
        checkpoint["own"] = self.own

    def on_load_checkpoint(self, checkpoint):
        self.own = checkpoint["own"]


def test_run_resumes_with_settings_and_numpy(tmp_path):
    settings = {"algo": Baseline, "algo.average": {"start": 0.1, "rates": [0.3]}}
    settings["callbacks.checkpoint.asynchronous"] = True
    whole = train(tmp_path / "whole", 3, **settings)
    for steps in (1, 2, 3):
        resumed = train(tmp_path / "resumed", steps, ckpt_path="auto", **settings)
    assert_same_policy(whole.path / "policy", resumed.path / "policy")
    assert "Resumed with changes" not in (resumed.path / "log.txt").read_text()
    assert "won't be able to resume" not in (whole.path / "log.txt").read_text()
    assert Baseline.load_from_checkpoint(whole.path / LAST).own["average"].start == 0.1
    with pytest.raises(UserError, match="lr: 0.0001 -> 0.0002"):
        train(tmp_path / "resumed", 4, ckpt_path="auto", lr=2e-4, **settings)


def fit(strategy, max_steps, **arguments):
    config = OmegaConf.create({"betas": [0.9, 0.95], "average": {"start": 0.1, "rates": [0.3]}})
    optimizer = partial(torch.optim.RAdam, lr=1e-3, betas=config.betas)
    algo = Baseline("tiny", optimizer, updates=1, average=config.average, seed=0)
    sizes = {"prompts_per_epoch": 2, "responses_per_step": 16, "max_response_tokens": 4}
    sizes |= {"data.num_train": 8, "engine": "transformers", "seed": 0}
    data = rlzoo.RolloutDataModule("arithmetic", reward=varied, **sizes)
    off = {"logger": False, "enable_checkpointing": False, "limit_val_batches": 0}
    trainer = Trainer(
        accelerator="cpu", strategy=STRATEGIES[strategy](), max_steps=max_steps, **off
    )
    trainer.fit(algo, datamodule=data, **arguments)
    return trainer


def resume_in_trainer(rank, strategy, writer, folder):
    with ExitStack() as stack:
        if writer == "released":  # it saved OmegaConf's objects as they were
            stack.enter_context(mock.patch("rlzoo.algos.base.module.wrap_run"))
        if writer == "released" and strategy != "fsdp":  # FSDP could not save such an optimizer
            stack.enter_context(mock.patch("rlzoo.algos.base.module.use_plain_lists"))
        first = fit(strategy, 1)
    first.save_checkpoint(folder / "first.ckpt")
    first.lightning_module.own["queue"] = collections.deque([1])
    first.save_checkpoint(folder / "refused.ckpt")
    fit(strategy, 2).lightning_module.save_pretrained(folder / "whole")
    resumed = fit(strategy, 2, ckpt_path=folder / "first.ckpt")
    assert type(resumed.optimizers[0].param_groups[0]["betas"]) is list
    assert isinstance(resumed.lightning_module.own["average"], dict)
    resumed.save_checkpoint(folder / "second.ckpt")
    with mock.patch.object(ListConfig, "__setstate__", side_effect=AssertionError):
        export(folder / "first.ckpt", folder / "first")
    export(folder / "second.ckpt", folder / "resumed")
    assert_same_policy(folder / "whole", folder / "resumed")
    if strategy == "file":
        data = rlzoo.RolloutDataModule.load_from_checkpoint(folder / "first.ckpt", reward=varied)
        assert data.max_response_tokens == 4
    trusting = fit(strategy, 2, ckpt_path=folder / "refused.ckpt", weights_only=False)
    assert list(trusting.lightning_module.own["queue"]) == [1]
    with pytest.raises(UserError, match="holds a collections.deque"):
        fit(strategy, 2, ckpt_path=folder / "refused.ckpt", weights_only=True)


@pytest.mark.deepspeed
@pytest.mark.sweep("zero2-released", "file-present")
@pytest.mark.parametrize("writer", ["present", "released"])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_trainer_resumes_with_settings_and_numpy(strategy, writer, tmp_path):
    forked.on_ranks(resume_in_trainer, (strategy, writer, tmp_path), 1)
