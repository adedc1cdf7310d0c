"""Saves of the Trainer behave the same with and without rlzoo's `Checkpoint`."""

import fsspec
import pytest
import torch
from lightning import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO

from rlzoo.callbacks import Checkpoint
from rlzoo.models.checkpoints import read_state
from tests.helpers.toy_runs import LAST, train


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


@pytest.mark.slow
def test_asynchronous_run_and_model_checkpoint_keep_their_files(tmp_path):
    options = {"save_weights_only": True, "save_top_k": -1, "every_n_train_steps": 2}
    mine = ModelCheckpoint(tmp_path / "mine", **options)
    run = train(
        tmp_path / "run", 2, callbacks=[mine], **{"callbacks.checkpoint.asynchronous": True}
    )
    assert len([*tmp_path.glob("mine/*.ckpt")]) == 2
    assert (run.path / LAST).resolve().name == "step_000002.ckpt"
    assert read_state(run.path / LAST)["optimizer_states"]


@pytest.mark.slow
def test_second_writer_of_last_ckpt_gets_a_warning(tmp_path):
    train(tmp_path, 1, callbacks=[ModelCheckpoint(tmp_path / "checkpoints", save_last=True)])
    assert "Give ModelCheckpoint another dirpath" in (tmp_path / "log.txt").read_text()
