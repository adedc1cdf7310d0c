"""rlzoo's algorithms, data module and samplers in a plain `lightning.Trainer`."""

import runpy
import sys
from pathlib import Path

import pytest
import torch
from lightning import Callback
from lightning.pytorch.callbacks import (
    EarlyStopping,
    EMAWeightAveraging,
    LearningRateMonitor,
    ModelCheckpoint,
    Timer,
)
from lightning.pytorch.loggers import CSVLogger

import rlzoo
from rlzoo import GRPO, GSPO, GVM, RolloutDataModule, Uniform
from rlzoo.config.composition import compose_config
from rlzoo.errors import UserError
from rlzoo.logs.loggers import read_rows
from tests.api.plain_trainers import SIZES, TOY_SIZES, plain_trainer
from tests.helpers.forked_popen import run_launcher

EXAMPLE = Path(__file__).parents[2] / "examples/lightning_trainer.py"


@pytest.mark.slow
def test_example_trains_validates_and_keeps_the_best_policy(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    trainer = runpy.run_path(str(EXAMPLE))["main"](max_epochs=1, **SIZES)
    assert trainer.current_epoch == 1
    names = {"val/avg_at_8", "reward", "loss", "budget/max", "pilot/accept_rate", "tokens"}
    assert names <= {*trainer.callback_metrics}
    state = torch.load(trainer.checkpoint_callback.best_model_path, weights_only=True)
    assert "GVM" not in state["callbacks"], "the sampler's state is saved twice"
    assert len(state["RolloutDataModule"]["allocator"]["accept_rates"]) == 8


@pytest.mark.slow
def test_lightnings_callbacks_work_in_a_run(tmp_path):
    """EarlyStopping counts validations, not epochs, which have one rollout step here. What a
    callback logs becomes a column."""

    class Own(Callback):
        def on_train_batch_end(self, trainer, algo, outputs, update, batch_idx):
            algo.log("own", float(update.index))

    stop = EarlyStopping("val/avg_at_8", mode="min", patience=1, min_delta=1)
    best = ModelCheckpoint(monitor="val/avg_at_8")
    callbacks = [stop, best, LearningRateMonitor(), Timer(), Own()]
    sizes = SIZES | {"prompts_per_epoch": 4, "val_every": 2, "updates": 2}
    run = rlzoo.train(callbacks=callbacks, report=False, run_dir=tmp_path / "run", **sizes)
    rows = read_rows(tmp_path / "run" / "metrics.csv")
    assert [bool(row["val/avg_at_8"]) for row in rows] == [True, False, True, False, True]
    assert {row["own"] for row in rows[1:]} == {"1.0"} and rows[1]["lr-AdamW/policy"]
    assert run.summary["stopped_by"] == "trainer.should_stop"
    state = torch.load(best.best_model_path, weights_only=False)
    assert state["RolloutDataModule"]["rollout_step"] in (2, 4)
    saved = state["callbacks"]["Checkpoint"]["loggers"]["CSVLogger/metrics"]["rows"]
    assert saved == state["RolloutDataModule"]["rollout_step"] + 1, "the row of the step is lost"


@pytest.mark.slow
def test_rows_of_a_plain_trainers_logger_have_its_steps(tmp_path):
    logger = CSVLogger(tmp_path)
    trainer = plain_trainer(tmp_path, logger=logger, max_epochs=1, num_sanity_val_steps=0)
    trainer.fit(GRPO("tiny", updates=2), datamodule=RolloutDataModule(**TOY_SIZES))
    rows = read_rows(Path(logger.log_dir) / "metrics.csv")
    assert [row["step"] for row in rows if row["reward"]] == ["1", "3"]


@pytest.mark.slow
def test_an_algorithm_with_a_models_name_has_the_settings_of_conf():
    node, algo = compose_config(["algo=gspo", "lr=0.5"], "train").algo, GSPO("tiny", lr=0.5)
    names = ("updates", "passes", "aggregation", "clip_low", "clip_high", "dual_clip", "rejected")
    assert [getattr(algo, name) for name in names] == [node[name] for name in names]
    parameters = [{"name": "policy", "params": [torch.nn.Parameter(torch.zeros(1))]}]
    assert algo.optimizer_factory(parameters).param_groups[0]["lr"] == 0.5
    assert GSPO("tiny", clip_low=0.25).clip_low == 0.25


@pytest.mark.slow
@pytest.mark.parametrize(
    "algo, data, callbacks, message",
    [
        (lambda: GRPO("tiny"), None, (), "datamodule=..."),
        (
            lambda: GRPO("tiny"),
            RolloutDataModule,
            (GVM(), Uniform()),
            "several samplers: GVM and Uniform",
        ),
        (
            lambda: GRPO("tiny", temperature=0.5),
            RolloutDataModule,
            (),
            "Set only datamodule.temperature",
        ),
    ],
)
def test_objects_that_do_not_fit_are_explained(algo, data, callbacks, message, tmp_path):
    with pytest.raises(UserError, match=message):
        trainer = plain_trainer(tmp_path, *callbacks, max_epochs=1)
        trainer.fit(algo(), datamodule=data and data(num_train=64))


@pytest.mark.slow
def test_data_module_of_an_earlier_fit_trains_as_long(tmp_path):
    data, steps = RolloutDataModule(**TOY_SIZES), []
    for _ in range(2):
        trainer = plain_trainer(tmp_path, max_epochs=1)
        trainer.fit(GRPO("tiny"), datamodule=data)
        steps.append(trainer.global_step)
    assert steps == [8, 8]


@pytest.mark.slow
def test_averaged_weights_are_validated_and_saved(tmp_path):
    best = ModelCheckpoint(tmp_path, monitor="val/reward")
    trainer = plain_trainer(tmp_path, EMAWeightAveraging(decay=0.5), best, max_epochs=1)
    trainer.fit(GRPO("tiny", lr=1e-3), datamodule=RolloutDataModule(**SIZES))
    algo, other = GRPO.load_from_checkpoint(best.best_model_path), plain_trainer(tmp_path)
    data = RolloutDataModule(**SIZES)
    (metrics,) = other.validate(GRPO("tiny"), datamodule=data, ckpt_path=best.best_model_path)
    assert metrics["val/reward"] == float(best.best_model_score)
    assert (algo.hparams.policy, algo.hparams.lr) == ("tiny", 1e-3)
    # Unlike a resume, a validation may use other data.
    data = RolloutDataModule(**SIZES | {"num_val": 3})
    trainer = plain_trainer(tmp_path)
    assert trainer.validate(GRPO("tiny"), datamodule=data, ckpt_path=best.best_model_path)


class WithoutArguments(GRPO):
    def __init__(self) -> None:
        super().__init__("tiny", lr=0.5, updates=3)
        self.save_hyperparameters()


class WithMirroredArguments(GRPO):
    def __init__(self, policy, optimizer=None, *, own=4, **shared: object) -> None:
        super().__init__(policy, optimizer, **shared)


@pytest.mark.parametrize(
    "kind, arguments, updates", [(WithoutArguments, (), 3), (WithMirroredArguments, ("tiny",), 4)]
)
def test_subclasses_have_the_settings_of_conf(kind, arguments, updates):
    algo = kind(*arguments)
    assert (algo.updates, algo.dual_clip) == (updates, 3.0)
    assert algo.scheduler_factory.keywords == {"num_warmup_steps": 8}


class Own(GRPO):
    """With what Lightning's users override."""

    def __init__(self, policy: str, factor: float, **settings: object) -> None:
        super().__init__(policy, **settings)
        self.save_hyperparameters()
        self.factor = factor

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.0)

    def training_step(self, update, batch_idx):
        self.log("own", self.factor, on_epoch=True)
        return super().training_step(update, batch_idx)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings, steps",
    [({"fast_dev_run": True}, 1), ({"val_check_interval": 2}, 8)],
)
def test_trainer_that_ends_or_validates_within_a_rollout_step(settings, steps, tmp_path):
    trainer = plain_trainer(tmp_path, **({"max_epochs": 1} | settings))
    trainer.fit(Own("tiny", factor=0.5), datamodule=RolloutDataModule(**TOY_SIZES))
    assert trainer.global_step == steps
    assert trainer.callback_metrics["own"] == 0.5 and "reward" in trainer.callback_metrics


@pytest.mark.slow
def test_monitor_that_the_validation_lacks_is_an_error_before_the_training(tmp_path):
    trainer = plain_trainer(tmp_path, EarlyStopping("val/avg_at_4"), max_epochs=1)
    with pytest.raises(UserError, match="Use one of .*val/avg_at_8"):
        trainer.fit(GRPO("tiny"), datamodule=RolloutDataModule(**SIZES))
    assert trainer.global_step == 0


PROGRAM = """
import sys
from lightning import Trainer
import rlzoo

if __name__ == "__main__":
    kinds = {{"ddp": lambda: "ddp", "zero2": lambda: rlzoo.DeepSpeed(stage=2), "fsdp": rlzoo.FSDP}}
    two = {{}} if sys.argv[1] == "one" else {{"devices": 2, "strategy": kinds[sys.argv[1]]()}}
    trainer = Trainer(
        accelerator="cpu", max_epochs=1, callbacks=[rlzoo.GVM(pilots=2)], logger=False, **two
    )
    trainer.fit(rlzoo.GRPO("tiny", lr=1e-3), datamodule=rlzoo.RolloutDataModule(**{sizes}))
    names = ("reward", "grad_norm", "val/avg_at_8", "tokens")
    if trainer.is_global_zero:
        print("metrics", *(float(trainer.callback_metrics[name]) for name in names))
"""


def metrics_of(strategy: str, folder: Path) -> list[float]:
    program = folder / "program.py"
    program.write_text(PROGRAM.format(sizes=SIZES))
    output = run_launcher([sys.executable, program, strategy], folder)
    line = next(line for line in output.splitlines() if line.startswith("metrics"))
    return [float(value) for value in line.split()[1:]]


@pytest.fixture(scope="module")
def one_process(tmp_path_factory) -> list[float]:
    return metrics_of("one", tmp_path_factory.mktemp("one"))


@pytest.mark.slow
@pytest.mark.sweep("ddp")
@pytest.mark.parametrize(
    "strategy",
    ["ddp", "fsdp", pytest.param("zero2", marks=pytest.mark.deepspeed)],
)
def test_two_processes_train_as_one(strategy, one_process, tmp_path):
    assert metrics_of(strategy, tmp_path) == pytest.approx(one_process, rel=5e-5)


@pytest.mark.slow
def test_resumed_run_equals_an_uninterrupted_one(tmp_path):
    every = ModelCheckpoint(tmp_path, filename="{epoch}", save_top_k=-1)
    expected = plain_trainer(tmp_path, GVM(pilots=2), every, max_epochs=2)
    expected.fit(GRPO("tiny", lr=1e-3), datamodule=RolloutDataModule(**SIZES))
    first = tmp_path / "epoch=0.ckpt"
    trainer = plain_trainer(tmp_path, GVM(pilots=2), max_epochs=2)
    algo = GRPO("tiny", lr=1e-3)
    trainer.fit(algo, datamodule=RolloutDataModule(**SIZES), ckpt_path=first)
    weights = expected.lightning_module.state_dict()
    assert all(torch.equal(x, weights[name]) for name, x in algo.state_dict().items())
    metrics = {n: float(x) for n, x in trainer.callback_metrics.items() if n[:5] != "time/"}
    others = {name: float(expected.callback_metrics[name]) for name in metrics}
    assert len(metrics) > 40 and metrics == pytest.approx(others, nan_ok=True, rel=0)
