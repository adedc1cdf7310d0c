"""Logging and stopping in Lightning's hooks, where rlzoo's loop stands in for Lightning's."""

import os
from pathlib import Path

import pytest
import torch
from lightning import Callback, seed_everything
from lightning.pytorch.callbacks import EarlyStopping
from lightning.pytorch.loggers import CSVLogger
from torchmetrics import SumMetric

import rlzoo
from rlzoo import GRESO, GRPO
from rlzoo.callbacks import RolloutLog, StopAtLimits, Validation
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.errors import UserError
from rlzoo.logs.limits import Limits
from rlzoo.logs.loggers import read_rows
from rlzoo.loop.supervised import SFT, SFTDataModule
from rlzoo.models.tokenizer import load_tokenizer
from tests.helpers.forked import free_port, on_ranks
from tests.lightning_table.programs import (
    SIZES,
    Watch,
    checksum,
    fit,
    make_algo,
    make_data,
    weights,
)

pytestmark = pytest.mark.slow


class LogsValidation(Callback):
    """Logs the number of updates."""

    def on_validation_start(self, trainer, algo):
        self.log("mine/start", trainer.global_step)

    def on_validation_epoch_end(self, trainer, algo):
        assert trainer.callback_metrics["updates"] == trainer.global_step
        self.log("val/mine", trainer.global_step, on_step=False, on_epoch=True)
        self.log("mine/default", trainer.global_step)
        self.log("hidden/validation", trainer.global_step, logger=False)

    def on_validation_end(self, trainer, algo):
        for name in ("mine/start", "val/mine", "mine/default", "hidden/validation"):
            assert trainer.callback_metrics[name] == trainer.global_step


def check_validation_rows(file, expected):
    rows = [row for row in read_rows(file) if row["updates"] not in ("", "0")]
    for name in ("mine/start", "val/mine", "mine/default"):
        assert [row.get(name) for row in rows] == expected, name
    assert not [name for name in rows[0] if name.startswith("hidden")]


def train(folder, **settings):
    common = SIZES | {"reward": checksum, "updates": 2, "report": False}
    rlzoo.train(run_dir=folder, **common, **settings)


def test_logger_false_is_no_column_of_a_run(tmp_path):
    class Hides(GRPO):
        def compute_advantages(self, rollouts):
            self.log("hidden/advantages", 1, logger=False)
            return super().compute_advantages(rollouts)

        def on_train_batch_start(self, update, batch_idx):
            self.log("hidden/batch", 1, logger=False)
            self.log("mine/batch", self.global_step, on_epoch=True)

    train(tmp_path, algo=Hides, max_responses=16)
    rows = read_rows(tmp_path / "metrics.csv")
    assert not [name for name in rows[0] if name.startswith("hidden")]
    assert [row["mine/batch"] for row in rows[1:]] == ["1.0", "3.0"]


def test_validation_hooks_log_to_the_row_of_their_step(tmp_path):
    train(tmp_path, callbacks=[LogsValidation()], max_responses=32, val_every=2)
    check_validation_rows(tmp_path / "metrics.csv", ["", "4.0", "", "8.0"])


def test_early_stopping_monitors_a_validation_hook(tmp_path):
    class Counts(GRPO):
        def on_validation_epoch_end(self):
            self.count.update(1)
            self.log("mine/count", self.count)

    algo = make_algo(Counts)
    algo.count = SumMetric()
    stopping = EarlyStopping("val/mine", patience=1, check_on_train_epoch_end=False)
    callbacks = Validation(every=1), LogsValidation(), stopping
    trainer = fit(tmp_path, *callbacks, algo=algo, max_epochs=3, logger=CSVLogger(tmp_path))
    check_validation_rows(Path(trainer.logger.log_dir) / "metrics.csv", ["2.0", "4.0"])
    assert trainer.callback_metrics["mine/count"] == 1  # reset after each validation


def make_supervised_data(kind=SFTDataModule):
    source = ArithmeticPrompts(num_train=8, num_val=2)
    return kind(source, load_tokenizer("tiny"), batch_size=2, updates_per_step=2)


def test_supervised_validation_hooks_log_to_their_row(tmp_path):
    parts = {"algo": SFT("tiny", scheduler=None), "data": make_supervised_data()}
    trainer = fit(tmp_path, LogsValidation(), max_epochs=2, logger=CSVLogger(tmp_path), **parts)
    check_validation_rows(Path(trainer.logger.log_dir) / "metrics.csv", ["2.0", "4.0"])


@pytest.mark.parametrize("hook", ["setup", "state_dict"])
def test_supervised_override_without_super_is_refused(tmp_path, hook):
    kind = type("Mine", (SFTDataModule,), {hook: lambda self, stage=None: {}})
    with pytest.raises(UserError, match=rf"super\(\).{hook}"):
        fit(tmp_path, algo=SFT("tiny", scheduler=None), data=make_supervised_data(kind))


def test_step_that_max_steps_cuts_logs_without_logger(tmp_path):
    class Hides(GRPO):
        def compute_advantages(self, rollouts):
            self.log("hidden", 3, logger=False, prog_bar=True)
            return super().compute_advantages(rollouts)

    trainer = fit(tmp_path, algo=make_algo(Hides), max_steps=1)
    assert trainer.callback_metrics["hidden"] == trainer.progress_bar_metrics["hidden"] == 3


def test_stop_of_the_algorithm_waits_for_the_rollout_step(tmp_path):
    class Stops:
        def on_train_batch_end(self, outputs, update, batch_idx):
            if self.global_step == 1:
                self.trainer.should_stop = True

    class Algorithm(Stops, GRPO):
        pass

    assert fit(tmp_path, algo=make_algo(Algorithm)).global_step == 2


def train_with_seed(rank, port, folder, offset):
    os.environ.update(
        TORCHELASTIC_RUN_ID="test", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), WORLD_SIZE="2"
    )
    os.environ.update(LOCAL_WORLD_SIZE="1", LOCAL_RANK="0", RANK=str(rank), GROUP_RANK=str(rank))
    seed_everything(5 + offset * rank)
    algo = make_algo()
    data = make_data(sampler=GRESO())
    settings = {"devices": 1, "num_nodes": 2, "strategy": "ddp", "enable_checkpointing": False}
    fit(folder, algo=algo, data=data, limit_val_batches=0, **settings)
    seeds = [algo.seed, data.seed, data.sampler.seed]
    torch.save((seeds, weights(algo)), folder / f"{offset}_{rank}.pt")


def test_ranks_take_the_seed_of_rank_zero(tmp_path):
    for offset in (0, 1):
        on_ranks(train_with_seed, (free_port(), tmp_path, offset), 2)
    _, expected = torch.load(tmp_path / "0_0.pt")
    for rank in range(2):
        seeds, trained = torch.load(tmp_path / f"1_{rank}.pt")
        assert seeds == [5, 5, 5] and torch.equal(trained, expected)


def test_run_ends_with_a_validation_at_max_steps(tmp_path):
    watch = Watch()
    limits = {"max_steps": 2, "max_epochs": 3, "limit_train_batches": 2}
    trainer = fit(tmp_path, Validation(every=0), watch, **limits)
    assert watch.validations == [2]
    assert trainer.lightning_module.loop.costs.run_length(trainer).epoch == 2


def test_second_fit_of_an_ended_run_trains_no_further(tmp_path):
    limit = StopAtLimits(Limits(max_updates=2))
    limited = fit(tmp_path, limit, RolloutLog(tmp_path), max_epochs=-1)
    replayed = fit(tmp_path, data=make_data(replay=str(tmp_path / "rollouts")), max_epochs=-1)
    for trainer in (limited, replayed):
        trainer.fit(trainer.lightning_module, datamodule=trainer.datamodule)
        assert trainer.global_step == 2


def test_callbacks_of_the_algorithm_work_like_those_of_the_trainer(tmp_path):
    class StopsAndScores(Callback):
        def on_train_batch_end(self, trainer, *args):
            trainer.should_stop = True

        def on_boundary(self, run, algo):
            algo.log("val/mine", 1.0)

    class WithCallbacks(GRPO):
        def configure_callbacks(self):
            limit = StopAtLimits(Limits(max_updates=8))
            return [*super().configure_callbacks(), StopsAndScores(), limit, Validation()]

    algo = make_algo(WithCallbacks)
    trainer = fit(tmp_path, EarlyStopping("val/mine"), watch := Watch(), algo=algo)
    assert watch.validations == [algo.updates]
    assert trainer.global_step == algo.updates
    trainer.save_checkpoint(path := tmp_path / "other_engine.ckpt")
    checkpoint = torch.load(path)
    checkpoint["callbacks"]["Loop"]["drawn_by"] = "VLLMEngine"
    torch.save(checkpoint, path)
    assert trainer.validate(algo, datamodule=trainer.datamodule, ckpt_path=path)
