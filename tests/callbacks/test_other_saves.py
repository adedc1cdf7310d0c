"""Saves of the Trainer behave the same with and without rlzoo's `Checkpoint`."""

import threading
from collections import deque

import fsspec
import numpy as np
import pytest
import torch
from lightning import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO

from rlzoo import GRPO, RolloutDataModule
from rlzoo.callbacks import Checkpoint
from rlzoo.errors import UserError
from rlzoo.models.checkpoints import read_state
from tests.helpers.toy_runs import LAST, train, varied

pytestmark = pytest.mark.slow


def strategy_of_run(folder, asynchronous, plugin=None):
    checkpoint = Checkpoint(str(folder), asynchronous=asynchronous)
    trainer = Trainer(accelerator="cpu", logger=False, plugins=plugin, callbacks=[checkpoint])
    for stage in ("fit", "validate"):
        checkpoint.setup(trainer, None, stage)
    checkpoint.folder.mkdir()
    return trainer.strategy


@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("place", ["memory://bucket", "mine", "checkpoints"])
def test_other_paths_are_left_to_lightning(place, asynchronous, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    strategy = strategy_of_run(".", asynchronous)
    path = f"{place}/mine.ckpt"
    strategy.save_checkpoint({"step": 1}, path)
    with pytest.raises(TypeError, match="pickle"):
        strategy.save_checkpoint({"step": (x for x in ())}, path)
    with fsspec.open(path) as file:
        assert torch.load(file) == strategy.load_checkpoint(path) == {"step": 1}
    strategy.remove_checkpoint(path)
    assert not [*tmp_path.rglob("*.ckpt")]


@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("in_thread", [False, True])
def test_users_plugin_writes_the_checkpoints_of_the_run(in_thread, asynchronous, tmp_path):
    class Signing(TorchCheckpointIO):
        def save_checkpoint(self, checkpoint, path, storage_options=None):
            super().save_checkpoint(checkpoint | {"signed": True}, path)

    plugin = AsyncCheckpointIO(Signing()) if in_thread else Signing()
    strategy = strategy_of_run(tmp_path, asynchronous, plugin)
    strategy.save_checkpoint({}, tmp_path / "checkpoints" / "step_000001.ckpt.partial")
    strategy.checkpoint_io.teardown()
    assert torch.load(tmp_path / LAST) == {"signed": True}


def test_asynchronous_run_and_model_checkpoint_keep_their_files(tmp_path):
    options = {"save_weights_only": True, "save_top_k": -1, "every_n_train_steps": 2}
    mine = ModelCheckpoint(tmp_path / "mine", **options)
    run = train(
        tmp_path / "run", 2, callbacks=[mine], **{"callbacks.checkpoint.asynchronous": True}
    )
    assert len([*tmp_path.glob("mine/*.ckpt")]) == 2
    assert (run.path / LAST).resolve().name == "step_000002.ckpt"
    assert read_state(run.path / LAST)["optimizer_states"]


def test_second_writer_of_last_ckpt_is_refused(tmp_path):
    with pytest.raises(UserError, match="a different dirpath"):
        train(tmp_path, 1, callbacks=[ModelCheckpoint(tmp_path / "checkpoints", save_last=True)])


@pytest.mark.parametrize("state", [{1}, bytearray(b"a"), deque([1]), [{1}], np.ones(1)], ids=repr)
def test_thread_writes_the_state_as_it_was(state, tmp_path):
    has_changed = threading.Event()

    class Slow(TorchCheckpointIO):
        def save_checkpoint(self, checkpoint, path, storage_options=None):
            has_changed.wait(60)
            super().save_checkpoint(checkpoint, path)

    expected = repr(state)
    strategy = strategy_of_run(tmp_path, True, Slow())
    strategy.save_checkpoint({"mine": state}, tmp_path / "checkpoints" / "step_000001.ckpt.partial")
    if isinstance(state, np.ndarray):
        state += 1
    else:
        state.clear()
    has_changed.set()
    strategy.checkpoint_io.teardown()
    assert repr(torch.load(tmp_path / LAST, weights_only=False)["mine"]) == expected


def test_bucket_as_run_dir_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for start in (Checkpoint, lambda url: train(url, 1)):
        with pytest.raises(UserError, match="run_dir=memory://bucket.*ModelCheckpoint"):
            start("memory://bucket/run")
    assert not [*tmp_path.glob("memory*")]


class Weighted(GRPO):
    def __init__(self, policy, scales):
        super().__init__(policy, updates=1)
        self.scales = scales


def fit(max_epochs, *callbacks):
    sizes = {"prompts_per_epoch": 2, "responses_per_step": 16, "max_response_tokens": 4}
    data = RolloutDataModule("arithmetic", reward=varied, num_train=8, **sizes)
    off = {"logger": False, "limit_val_batches": 0}
    trainer = Trainer(accelerator="cpu", max_epochs=max_epochs, callbacks=[*callbacks], **off)
    trainer.fit(Weighted("tiny", np.arange(2.0)), datamodule=data)
    return trainer


def test_best_model_path_is_that_of_model_checkpoint(tmp_path):
    trainer = fit(1, Checkpoint(tmp_path), ModelCheckpoint(tmp_path / "mine"))
    loaded = Weighted.load_from_checkpoint(trainer.checkpoint_callback.best_model_path)
    assert loaded.scales.tolist() == [0, 1]


@pytest.mark.heavy
def test_new_fit_keeps_the_earlier_files(tmp_path):
    fit(2, Checkpoint(tmp_path))
    fit(1, Checkpoint(tmp_path))
    assert read_state(tmp_path / LAST)["global_step"] == 1
    assert read_state(tmp_path / "checkpoints" / "earlier_1" / "last.ckpt")["global_step"] == 2


def test_trainer_validates_a_file_of_save_weights_only(tmp_path):
    trainer = fit(1, ModelCheckpoint(tmp_path, save_weights_only=True))
    trainer.validate(datamodule=trainer.datamodule, ckpt_path="best")
    assert trainer.ckpt_path == trainer.checkpoint_callback.best_model_path
