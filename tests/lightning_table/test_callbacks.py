"""The callbacks that Lightning ships do what it documents."""

import json
from pathlib import Path

import pytest
import torch
from lightning import Callback
from lightning.fabric.utilities.spike import TrainingSpikeException
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import CSVLogger
from safetensors.torch import load_file

from rlzoo import GRPO
from rlzoo.callbacks import Checkpoint, Export
from rlzoo.logs.loggers import read_rows
from rlzoo.models.checkpoints import read_state
from rlzoo.models.tokenizer import load_tokenizer
from tests.lightning_table.programs import fit, make_algo, make_data, make_trainer, weights

pytestmark = pytest.mark.slow


def responses_of(batch):
    return 4  # of an update, and of a validation


def test_monitors_log(tmp_path):
    ends = []
    timer = callbacks.Timer()
    trainer = fit(
        tmp_path,
        callbacks.DeviceStatsMonitor(),
        callbacks.LearningRateMonitor("step"),
        callbacks.ThroughputMonitor(responses_of),
        callbacks.LambdaCallback(on_train_batch_end=lambda *args: ends.append(args[-1])),
        timer,
        algo=make_algo(scheduler=None),
        logger=CSVLogger(tmp_path),
        log_every_n_steps=1,
    )
    rows = read_rows(Path(trainer.logger.log_dir) / "metrics.csv")

    def column(name):
        return [float(row[name]) for row in rows if row[name]]

    assert column("lr-AdamW/policy") == 4 * [1e-4]
    assert column("train/samples") == [4, 8, 12, 16]
    assert len(column("DeviceStatsMonitor.on_train_batch_end/cpu_percent")) == 4
    assert ends == [0, 1, 2, 3]
    assert 0 < timer.time_elapsed("validate") < timer.time_elapsed("train")


@pytest.mark.parametrize(
    "bar, summary",
    [
        (callbacks.TQDMProgressBar, callbacks.ModelSummary),
        (callbacks.RichProgressBar, callbacks.RichModelSummary),
    ],
)
def test_progress_bar_and_summary(bar, summary, tmp_path, capsys, caplog):
    caplog.set_level("INFO")
    fit(tmp_path, bar(), summary(), enable_progress_bar=True, enable_model_summary=True)
    printed = capsys.readouterr()
    shown = printed.out + printed.err + caplog.text
    assert "4/4" in shown and "reward" in shown
    assert "ForCausalLM" in shown and "Trainable params" in shown


@pytest.mark.parametrize("decay", [None, 0.5])
def test_weights_end_as_their_average(decay, tmp_path):
    """After a validation, so that the algorithm that is copied already has an engine."""
    history = []
    record = callbacks.LambdaCallback(
        on_train_batch_end=lambda trainer, algo, *args: history.append(weights(algo))
    )
    average = callbacks.EMAWeightAveraging(decay=decay) if decay else callbacks.WeightAveraging()
    algo = make_algo(scheduler=None)
    data = make_data()
    make_trainer(tmp_path).validate(algo, datamodule=data, verbose=False)
    fit(tmp_path, record, average, algo=algo, data=data)
    shares = torch.tensor([1, 1, 2, 4]) / 8 if decay else torch.full((4,), 0.25)
    torch.testing.assert_close(weights(algo), shares @ torch.stack(history), rtol=0, atol=1e-6)
    assert not torch.allclose(weights(algo), history[-1], rtol=0, atol=1e-6)


def test_spike_of_the_loss_ends_the_run(tmp_path):
    class Spikes(GRPO):
        def training_step(self, update, batch_idx):
            return super().training_step(update, batch_idx) + (1000 if batch_idx == 3 else 0)

    detection = callbacks.SpikeDetection(warmup=1, atol=100)
    with pytest.raises(TrainingSpikeException):
        fit(tmp_path, detection, algo=make_algo(Spikes), limit_val_batches=0)
    assert json.loads((tmp_path / "skip_batches.json").read_text()) == [2, 3]


def test_checkpoint_of_an_error_in_generation_resumes_exactly(tmp_path):
    class Fails(Callback):
        def on_boundary(self, run, algo):
            run.generator.record = lambda *args: 1 / 0

    with pytest.raises(ZeroDivisionError):
        fit(tmp_path, Fails(), callbacks.OnExceptionCheckpoint(tmp_path), limit_val_batches=0)
    resumed = fit(tmp_path, ckpt_path=tmp_path / "on_exception.ckpt", limit_val_batches=0)
    expected = fit(tmp_path, limit_val_batches=0)
    assert torch.equal(weights(resumed.lightning_module), weights(expected.lightning_module))


def test_best_checkpoint_and_early_stopping_follow_the_validation(tmp_path):
    scores = []

    def keep_score(trainer, algo):
        scores.append(trainer.callback_metrics["val/reward"])

    record = callbacks.LambdaCallback(on_train_epoch_end=keep_score)
    best = callbacks.ModelCheckpoint(tmp_path, monitor="val/reward", mode="max")
    stop = callbacks.EarlyStopping("val/reward", min_delta=10, patience=2)
    trainer = fit(tmp_path, record, best, stop, max_epochs=9)
    assert trainer.current_epoch == len(scores) == 3
    assert best.best_model_score == max(scores)


@pytest.mark.slow
def test_max_steps_exports_the_average_and_saves_an_exact_checkpoint(tmp_path):
    export = Export(tmp_path, load_tokenizer("tiny"))
    saves = Checkpoint(tmp_path, every=None)
    fit(tmp_path, export, callbacks.WeightAveraging(), saves, max_steps=2, limit_val_batches=0)
    state = read_state(tmp_path / "checkpoints" / "last.ckpt")
    policy = load_file(tmp_path / "policy" / "model.safetensors")

    def is_exported(key):
        return all(torch.equal(x, state[key][f"policy.{name}"]) for name, x in policy.items())

    assert is_exported("state_dict") and not is_exported("current_model_state")
    again = callbacks.WeightAveraging(), Checkpoint(tmp_path)
    assert fit(tmp_path, *again, ckpt_path="last", limit_val_batches=0).global_step == 4
