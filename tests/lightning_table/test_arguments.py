"""The arguments and entry points of the Trainer do what Lightning documents."""

import logging
from pathlib import Path

import pytest
import torch
from lightning import Callback
from lightning.pytorch import plugins
from lightning.pytorch.callbacks import BasePredictionWriter, EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger

from rlzoo import GRPO, GVM, RolloutDataModule
from rlzoo.errors import UserError
from rlzoo.logs.loggers import read_rows
from tests.lightning_table.programs import (
    SIZES,
    Watch,
    checksum,
    fit,
    make_algo,
    make_data,
    make_trainer,
    weights,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_responses")]


class StopAtOnce(Callback):
    def on_train_batch_end(self, trainer, *args):
        trainer.should_stop = True


@pytest.mark.sweep("{'max_epochs': 2}")
@pytest.mark.parametrize(
    "settings, updates, validations",
    [
        ({"max_epochs": 2}, 8, [0, 4, 8]),
        ({"max_steps": 3, "num_sanity_val_steps": 0}, 3, []),
        ({"max_epochs": 5, "max_time": {"seconds": 0.001}, "limit_val_batches": 0}, 2, []),
        ({"fast_dev_run": True}, 1, [1]),
        ({"val_check_interval": 1, "limit_val_batches": 1}, 4, [0, 1, 2, 3, 4]),
        ({"val_check_interval": 0.5, "reload_dataloaders_every_n_epochs": 1}, 4, [0, 2, 4]),
        ({"max_epochs": 2, "check_val_every_n_epoch": 2}, 8, [0, 8]),
        ({"max_epochs": 2, "val_check_interval": 6, "check_val_every_n_epoch": None}, 8, [0, 6]),
    ],
    ids=str,
)
def test_length_and_validations(settings, updates, validations, tmp_path):
    watch = Watch()
    trainer = fit(tmp_path, watch, **settings)
    assert (trainer.global_step, watch.validations) == (updates, validations)
    assert trainer.callback_metrics["updates"] == updates


def test_limited_epochs_train_on_all_that_they_generate(tmp_path):
    """Two of the three rollout steps of the data's epoch."""
    watch = Watch()
    data = make_data(prompts_per_epoch=6)
    trainer = fit(tmp_path, watch, data=data, max_epochs=3, limit_train_batches=4)
    assert watch.validations == [0, 4, 8, 12]
    assert trainer.callback_metrics["responses"] == 6 * 8


@pytest.mark.parametrize("settings, updates", [({"min_steps": 5}, 6), ({"min_epochs": 2}, 8)])
def test_stop_waits_for_the_minimum(settings, updates, tmp_path):
    trainer = fit(tmp_path, StopAtOnce(), max_epochs=5, limit_val_batches=0, **settings)
    assert trainer.global_step == updates


def test_early_stopping_within_a_rollout_step_generates_no_more(tmp_path):
    stop = EarlyStopping("val/length", stopping_threshold=1000)
    trainer = fit(tmp_path, stop, max_epochs=3, val_check_interval=3)
    assert (trainer.global_step, trainer.callback_metrics["responses"]) == (3, 16)


@pytest.mark.parametrize(
    "first, validations",
    [({"val_check_interval": 3}, [4, 8]), ({"max_steps": 3}, [7])],  # Lightning ends its epoch
    ids=str,
)
def test_resume_within_a_rollout_step_warns_and_completes(first, validations, tmp_path, caplog):
    fit(tmp_path, ModelCheckpoint(tmp_path, filename="{step}", save_top_k=-1), **first)
    watch = Watch()
    with caplog.at_level(logging.WARNING):
        trainer = fit(tmp_path, watch, max_epochs=2, ckpt_path=tmp_path / "step=3.ckpt")
    assert "after 1 of the 2 updates" in caplog.text
    assert [step for step in watch.validations if step > 3] == validations
    assert trainer.callback_metrics["updates"] == trainer.global_step == validations[-1]


class Modes(Callback):
    """Records torch's modes in an update and in a validation."""

    def on_before_backward(self, trainer, algo, loss):
        self.anomaly = torch.is_anomaly_enabled()
        self.deterministic = torch.are_deterministic_algorithms_enabled()
        self.benchmark = torch.backends.cudnn.benchmark

    def on_validation_batch_start(self, *args):
        self.inference = torch.is_inference_mode_enabled()

    def on_train_batch_end(self, trainer, algo, *args):
        algo.log("mine", 1.0)


@pytest.fixture
def torch_flags():
    deterministic = torch.are_deterministic_algorithms_enabled()
    benchmark = torch.backends.cudnn.benchmark
    yield
    torch.use_deterministic_algorithms(deterministic)
    torch.backends.cudnn.benchmark = benchmark


def test_flags_logs_and_files(tmp_path, torch_flags, capsys):
    modes = Modes()
    trainer = fit(
        tmp_path,
        modes,
        logger=CSVLogger(tmp_path),
        log_every_n_steps=4,
        detect_anomaly=True,
        deterministic=True,
        benchmark=True,
        profiler="simple",
        enable_checkpointing=True,
        enable_autolog_hparams=True,
    )
    assert modes.anomaly and modes.deterministic and modes.benchmark
    folder = Path(trainer.logger.log_dir)
    rows = read_rows(folder / "metrics.csv")
    assert [row["step"] for row in rows if row["mine"]] == ["3"]
    assert [row["step"] for row in rows if row["reward"]] == ["1", "3"]
    assert "updates: 2" in (folder / "hparams.yaml").read_text()
    assert [path.name for path in folder.glob("checkpoints/*")] == ["epoch=0-step=4.ckpt"]
    assert len(trainer.profiler.recorded_durations["run_training_batch"]) == 4
    assert "each step" not in capsys.readouterr().out, "enable_progress_bar=False"


def test_barebones_trains_the_same_and_writes_nothing(tmp_path, capsys):
    bare = fit(tmp_path / "bare", barebones=True, limit_val_batches=0)
    assert not capsys.readouterr().out and not list(tmp_path.rglob("*.ckpt"))
    usual = fit(tmp_path, limit_val_batches=0)
    assert torch.equal(weights(bare.lightning_module), weights(usual.lightning_module))
    assert list((tmp_path / "checkpoints").glob("*.ckpt")), "default_root_dir"


def test_gradient_is_clipped_by_its_norm(tmp_path):
    class Norms(Callback):
        def on_train_start(self, trainer, algo):
            self.before = weights(algo)

    norms = Norms()
    algo = make_algo(optimizer=torch.optim.SGD, lr=1.0)
    settings = {"gradient_clip_val": 0.01, "gradient_clip_algorithm": "norm"}
    fit(tmp_path, norms, algo=algo, max_steps=1, limit_val_batches=0, **settings)
    assert float((weights(algo) - norms.before).norm()) == pytest.approx(0.01, rel=1e-2)


@pytest.mark.sweep("bf16-mixed")
@pytest.mark.parametrize(
    "precision, dtype",
    [
        ("32-true", torch.float32),
        ("bf16-mixed", torch.float32),
        ("bf16-true", torch.bfloat16),
        ("64-true", torch.float64),
    ],
)
def test_precision_is_that_of_training_and_not_of_the_engine(precision, dtype, tmp_path):
    class Autocast(GRPO):
        def policy_loss(self, logprobs, batch):
            self.autocast = torch.is_autocast_enabled("cpu")
            return super().policy_loss(logprobs, batch)

    modes = set()

    def reward(completions, **columns):
        modes.add(torch.get_default_dtype())
        return checksum(completions)

    data = RolloutDataModule("arithmetic", reward=reward, **SIZES)
    algo = make_algo(Autocast)
    trainer = fit(tmp_path, algo=algo, data=data, precision=precision)
    (tested,) = trainer.test(algo, datamodule=data, verbose=False)
    assert weights(algo).dtype == dtype and algo.autocast == (precision == "bf16-mixed")
    assert modes == {torch.float32} and 0 < tested["test/reward"] < 1
    assert trainer.callback_metrics["test/reward"] and algo.ledger.updates == 4


def test_checkpoint_plugins_write_the_checkpoint(tmp_path):
    saved = []

    class Counted(plugins.TorchCheckpointIO):
        def save_checkpoint(self, checkpoint, path, storage_options=None):
            saved.append(path)
            super().save_checkpoint(checkpoint, path)

    trainer = fit(tmp_path, plugins=[plugins.AsyncCheckpointIO(Counted())], limit_val_batches=0)
    (path,) = saved
    loaded = GRPO.load_from_checkpoint(path)
    assert torch.equal(weights(loaded), weights(trainer.lightning_module))


@pytest.mark.sweep("True")
@pytest.mark.parametrize("inference_mode", [True, False])
def test_validation_between_two_fits(inference_mode, tmp_path):
    modes = Modes()
    algo = make_algo()
    data = make_data()
    trainer = make_trainer(tmp_path, modes, inference_mode=inference_mode)
    (before,) = trainer.validate(algo, datamodule=data, verbose=False)
    assert modes.inference == inference_mode
    trainer.fit(algo, datamodule=data)
    in_fit = float(trainer.callback_metrics["val/reward"])
    (after,) = trainer.validate(algo, datamodule=data, verbose=False)
    assert before["val/reward"] != after["val/reward"] == in_fit
    trainer.fit_loop.max_epochs = 2
    trainer.fit(algo, datamodule=data)
    assert trainer.global_step == algo.ledger.updates == 8


def test_test_scores_the_test_split_of_the_best_checkpoint(tmp_path):
    data = RolloutDataModule(**SIZES)
    trainer = fit(tmp_path, GVM(pilots=2), data=data, limit_test_batches=1)
    ledger = trainer.lightning_module.ledger
    before = ledger.counts["responses/val"]
    (metrics,) = trainer.test(datamodule=data, ckpt_path="best", verbose=False)
    assert {"test/avg_at_2", "test/pass_at_2", "test/reward", "test/length"} <= metrics.keys()
    assert all(name.startswith("test/") for name in metrics)
    assert ledger.counts["responses/val"] - before == 3 * 2


def test_test_without_a_test_split_is_explained(tmp_path):
    rows = [{"prompt": f"What is {i} + 1?"} for i in range(6)]
    data = RolloutDataModule(rows, reward=checksum, max_response_tokens=8)
    with pytest.raises(UserError, match="test"):
        make_trainer(tmp_path).test(make_algo(), datamodule=data)


def test_predict_runs_a_predict_step_of_ones_own(tmp_path):
    class Predicts(GRPO):
        def predict_step(self, tokens, batch_idx):
            return self.policy(tokens).logits.shape[:2]

    class Writer(BasePredictionWriter):
        def write_on_epoch_end(self, trainer, algo, predictions, indices):
            self.written = predictions

    writer = Writer("epoch")
    loader = torch.utils.data.DataLoader(torch.ones(6, 5, dtype=torch.long), batch_size=2)
    trainer = make_trainer(tmp_path, writer, limit_predict_batches=2)
    assert trainer.predict(make_algo(Predicts), loader) == writer.written == [(2, 5), (2, 5)]
