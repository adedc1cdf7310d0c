"""A logged value is in the row of the rollout step that it describes, and in no other."""

import os

import pytest
from lightning import Callback
from lightning.pytorch.loggers import Logger
from torchmetrics import MeanMetric

import rlzoo
from rlzoo import GRPO
from rlzoo.callbacks import Validation
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.logs.loggers import CSVLogger, read_rows
from rlzoo.logs.trackers import Tracker
from rlzoo.loop.supervised import SFT, SFTDataModule
from rlzoo.models.tokenizer import load_tokenizer
from tests.helpers import forked
from tests.lightning_table.programs import SIZES, checksum, fit, make_algo

pytestmark = pytest.mark.slow

# Two epochs of two rollout steps, which have two updates each. All values are derived from the
# number of the step, which is the key here.
EXPECTED = {
    "mine/step": {1: 1, 2: 2, 3: 3, 4: 4},
    "mine/step_epoch": {2: 1.5, 4: 3.5},
    "mine/sum": {2: 3, 4: 7},
    "mine/metric": {2: 1.5, 4: 3.5},
    "mine/once": {1: 1},
    "mine/update": {1: 1, 2: 2, 3: 3, 4: 4},
    "mine/update_step": {1: 1, 2: 2, 3: 3, 4: 4},
    "mine/update_epoch": {2: 1.5, 4: 3.5},
    "mine/after_update": {1: 2, 2: 4, 3: 6, 4: 8},
    "mine/last_rank": {1: 1, 2: 1, 3: 1, 4: 1},
    "mine/epoch_start": {1: 1, 3: 3},
    "mine/epoch_end": {2: 2, 4: 4},
    "mine/algorithms_epoch_end": {2: 2, 4: 4},
    "mine/direct": {2: 2, 4: 4},
    "mine/validation_end": {3: 3, 4: 4},
}


def step_of(trainer):
    return trainer.datamodule.rollout_step


class Logging(GRPO):
    def build_models(self):
        super().build_models()
        self.mean = MeanMetric()

    def compute_advantages(self, rollouts):
        step = step_of(self.trainer)
        self.log("mine/step", step, on_epoch=True)
        self.log("mine/sum", step, on_step=False, on_epoch=True, reduce_fx="sum")
        self.mean.update(step)
        self.log("mine/metric", self.mean, on_step=False, on_epoch=True)
        return super().compute_advantages(rollouts)

    def on_train_batch_end(self, *arguments):
        self.log("mine/after_update", float(self.global_step))

    def on_train_epoch_end(self):
        self.log("mine/algorithms_epoch_end", float(step_of(self.trainer)))


class LoggingCallback(Callback):
    fails_at = None  # This is no argument, so that a resume has the same settings.

    def on_train_epoch_start(self, trainer, algo):
        self.log("mine/epoch_start", step_of(trainer) + 1.0)

    def on_train_batch_start(self, trainer, algo, *arguments):
        if step_of(trainer) == self.fails_at:
            raise KeyError("killed")
        if trainer.global_step == 0:
            self.log("mine/once", 1.0)

    def on_train_batch_end(self, trainer, algo, *arguments):
        self.log("mine/update", float(step_of(trainer)), on_epoch=True)
        self.log("loss", 1234.0)
        is_last = float(trainer.global_rank == trainer.world_size - 1)
        self.log("mine/last_rank", is_last, sync_dist=True, reduce_fx="max")

    def on_validation_end(self, trainer, algo):
        self.log("mine/validation_end", float(step_of(trainer)))

    def on_train_epoch_end(self, trainer, algo):
        self.log("mine/epoch_end", float(step_of(trainer)))
        for logger in trainer.loggers:
            logger.log_metrics({"mine/direct": step_of(trainer)}, step_of(trainer))


def by_step(rows):
    """Returns the user's values by name and step, and checks that none is logged twice."""
    values = {}
    for step, row in rows:
        for name, value in row.items():
            if name.startswith("mine/") and value != "":
                assert step not in values.setdefault(name, {}), (name, step)
                values[name][step] = float(value)
    return values


def in_file(folder):
    rows = read_rows(folder / "metrics.csv")
    assert "1234.0" not in [row["loss"] for row in rows]
    return by_step((int(row["rollout_step"]), row) for row in rows)


class Foreign(Logger):
    name = version = "foreign"
    rows_sent = []

    def log_metrics(self, metrics, step=None):
        self.rows_sent.append((step, dict(metrics)))

    def log_hyperparams(self, *arguments):
        pass


class Remote(Tracker):
    library = "json"
    rows_sent = []

    def start_run(self, run_id):
        return self, "id"

    def send_settings(self, run, settings):
        pass

    def send_metrics(self, run, row, step):
        self.rows_sent.append((step, row))


def train(folder, fails_at=None, **settings):
    settings |= SIZES | {"reward": checksum, "updates": 2, "report": False, "val_every": 3}
    settings |= {"sampler": "uniform", "max_responses": 32, "callbacks.checkpoint.every": 1}
    remote = {"_target_": f"{__name__}.Remote", "run_dir": str(folder), "rollouts_every": 0}
    settings |= {"logger.remote": remote, "logger.foreign": {"_target_": f"{__name__}.Foreign"}}
    callback = LoggingCallback()
    callback.fails_at = fails_at
    rlzoo.train(run_dir=folder, algo=Logging, callbacks=[callback], **settings)


@pytest.fixture(autouse=True)
def no_rows_sent():
    Foreign.rows_sent.clear()
    Remote.rows_sent.clear()


def test_each_logger_has_each_value_in_its_row(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    train(tmp_path)
    assert in_file(tmp_path) == EXPECTED
    assert by_step(Remote.rows_sent) == EXPECTED
    assert by_step(Foreign.rows_sent) == EXPECTED
    (file,) = tmp_path.rglob("events.out.*")
    events = EventAccumulator(str(file)).Reload()
    tags = events.Tags()["scalars"]
    assert (
        by_step((x.step, {tag: x.value}) for tag in tags for x in events.Scalars(tag)) == EXPECTED
    )


def test_rows_are_the_same_after_resumes(tmp_path):
    for step in (2, 3):  # within an epoch, and at its end
        with pytest.raises(KeyError, match="killed"):
            train(tmp_path, fails_at=step, ckpt_path="auto")
    train(tmp_path, ckpt_path="auto")
    assert in_file(tmp_path) == EXPECTED
    assert by_step(Remote.rows_sent) == EXPECTED
    assert not list(tmp_path.glob("*edited*"))


def fit_on_rank(rank, folder, port):
    os.environ |= {"LOCAL_RANK": str(rank), "MASTER_PORT": str(port)}
    options = {"devices": 2, "strategy": "ddp", "max_epochs": 2, "enable_checkpointing": False}
    callbacks = LoggingCallback(), Validation(every=3)
    fit(folder, *callbacks, algo=make_algo(Logging), logger=CSVLogger(folder), **options)


@pytest.mark.heavy
def test_two_ranks_in_a_plain_trainer_log_the_same_rows(tmp_path):
    forked.on_ranks(fit_on_rank, (tmp_path, forked.free_port()), 2)
    assert in_file(tmp_path) == EXPECTED


@pytest.mark.heavy
def test_metrics_and_validations_of_lightning_join_their_rows(tmp_path):
    class WithMetric(GRPO):
        def build_models(self):
            super().build_models()
            self.mean = MeanMetric()

        def training_step(self, update, batch_idx):
            self.mean(self.global_step)
            self.log("mine/mean", self.mean, on_epoch=True)
            return super().training_step(update, batch_idx)

    trainer = fit(tmp_path, algo=make_algo(WithMetric), logger=CSVLogger(tmp_path))
    latest = {1: 1, 2: 3}
    expected = {"mine/mean": latest, "mine/mean_step": latest, "mine/mean_epoch": {2: 1.5}}
    assert in_file(tmp_path) == expected
    first, middle, last = (row["val/reward"] for row in read_rows(tmp_path / "metrics.csv"))
    assert first and not middle
    assert float(last) == pytest.approx(float(trainer.callback_metrics["val/reward"]))


@pytest.mark.heavy
def test_supervised_rows_have_the_values_of_their_block(tmp_path):
    data = SFTDataModule(
        ArithmeticPrompts(num_train=8, num_val=2),
        load_tokenizer("tiny"),
        batch_size=2,
        updates_per_step=2,
    )
    parts = {"algo": SFT("tiny", scheduler=None), "data": data, "logger": CSVLogger(tmp_path)}
    fit(tmp_path, LoggingCallback(), max_epochs=2, enable_checkpointing=False, **parts)
    values = in_file(tmp_path)
    assert values["mine/once"] == {1: 1}
    for name in ("epoch_start", "epoch_end", "validation_end", "direct"):
        assert values[f"mine/{name}"] == {1: 1, 2: 2}, name
