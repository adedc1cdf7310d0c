"""A Trainer that `max_steps` has stopped resumes to the result of an uninterrupted run."""

import pytest
import torch
from lightning import Callback
from lightning.pytorch.callbacks import ModelCheckpoint

from rlzoo import GRPO, RolloutDataModule
from tests.api.plain_trainers import TOY_SIZES, plain_trainer

UPDATES_PER_STEP = 2
UPDATES_PER_EPOCH = 4
NUM_UPDATES = 3 * UPDATES_PER_EPOCH
VALIDATIONS = {
    "off": {"limit_val_batches": 0},
    "on": {"num_sanity_val_steps": 0},
    "rare": {"num_sanity_val_steps": 0, "check_val_every_n_epoch": 2},
}

pytestmark = pytest.mark.slow


class Positions(Callback):
    """Records Lightning's epoch and batch index at each update."""

    def __init__(self):
        self.positions = []

    def on_train_batch_start(self, trainer, algo, update, batch_idx):
        self.positions.append((trainer.current_epoch, batch_idx))


def fit(folder, max_steps, validation, *callbacks, ckpt_path=None):
    settings = VALIDATIONS[validation] | {"max_steps": max_steps}
    trainer = plain_trainer(folder, Positions(), *callbacks, **settings)
    algo = GRPO("tiny", updates=UPDATES_PER_STEP, lr=1e-3, seed=0)
    data = RolloutDataModule(**TOY_SIZES, engine="transformers", val_responses=1, seed=0)
    trainer.fit(algo, datamodule=data, ckpt_path=ckpt_path)
    return trainer


def stop(folder, max_steps, validation, saver, ckpt_path=None):
    """Trains up to an update, and returns the checkpoint that `saver` has written there."""
    folder = folder / str(max_steps)
    at_end = None if validation == "on" and max_steps % UPDATES_PER_EPOCH == 0 else True
    callback = ModelCheckpoint(folder, save_on_train_epoch_end=at_end)
    trainer = fit(folder, max_steps, validation, callback, ckpt_path=ckpt_path)
    if saver == "ModelCheckpoint":
        return callback.best_model_path
    trainer.save_checkpoint(folder / "saved.ckpt")
    return folder / "saved.ckpt"


def outcome(trainer):
    algo = trainer.lightning_module
    counts = trainer.global_step, trainer.datamodule.rollout_step, algo.ledger.responses
    return counts, torch.cat([x.detach().flatten() for x in algo.policy.parameters()])


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    return outcome(fit(tmp_path_factory.mktemp("whole"), NUM_UPDATES, "off"))


@pytest.mark.sweep(
    "off-save_checkpoint-4",
    "off-ModelCheckpoint-4",
    "on-save_checkpoint-4",
    "off-save_checkpoint-6",
)
@pytest.mark.parametrize("update", range(1, 2 * UPDATES_PER_EPOCH + 1))
@pytest.mark.parametrize("saver", ["save_checkpoint", "ModelCheckpoint"])
@pytest.mark.parametrize("validation", VALIDATIONS)
def test_resume_at_any_update(validation, saver, update, uninterrupted, tmp_path, caplog):
    file = stop(tmp_path, update, validation, saver)
    resumed = fit(tmp_path, NUM_UPDATES, validation, ckpt_path=file)
    counts, weights = outcome(resumed)
    epochs, indices = zip(*resumed.callbacks[0].positions, strict=True)
    assert [*indices] == [i % UPDATES_PER_EPOCH for i in range(update, NUM_UPDATES)]
    if update % UPDATES_PER_STEP:
        # No checkpoint has the responses of an unfinished rollout step.
        assert "resumes after 1 of the 2 updates" in caplog.text
        return
    assert counts == uninterrupted[0] and weights.equal(uninterrupted[1])
    if update % UPDATES_PER_EPOCH == 0:
        assert [*epochs] == [i // UPDATES_PER_EPOCH for i in range(update, NUM_UPDATES)]


@pytest.mark.sweep("on-off-ModelCheckpoint-4-8")
@pytest.mark.parametrize(("first", "second"), [(4, 8), (2, 4), (2, 6), (4, 6)])
@pytest.mark.parametrize("saver", ["save_checkpoint", "ModelCheckpoint"])
@pytest.mark.parametrize(("before", "after"), [("off", "off"), ("on", "off"), ("off", "on")])
def test_two_resumes(before, after, saver, first, second, uninterrupted, tmp_path):
    file = stop(tmp_path, second, after, saver, stop(tmp_path, first, before, saver))
    counts, weights = outcome(fit(tmp_path, NUM_UPDATES, after, ckpt_path=file))
    assert counts == uninterrupted[0] and weights.equal(uninterrupted[1])
