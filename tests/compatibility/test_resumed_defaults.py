"""A run keeps the learning rate and the sampler of its released version, through several resumes.

Runs that set the released values stand for that version's; test_released.py has recorded ones.
"""

import pytest
import torch

import rlzoo
from rlzoo import GRPO, GVM, RolloutDataModule
from rlzoo.callbacks.checkpoint import Checkpoint
from rlzoo.compatibility import find_data_state
from rlzoo.compatibility.old_names import RELEASED_GVM
from rlzoo.errors import UserError
from rlzoo.samplers import Neyman
from tests.compatibility.short_runs import LORA, SIZES, fit, train
from tests.helpers import warm
from tests.lightning_table.programs import make_trainer
from tests.loop.supervised.chat_models import assistant, user

pytestmark = pytest.mark.slow


def make_released(file, target, has_record=True):
    state = torch.load(file)
    del find_data_state(state)["has_released_sampler"]
    if not has_record:
        state["callbacks"]["Loop"]["record"] = {}
        del state["hyper_parameters"]["lr"]
    torch.save(state, target)
    return target


def settings_of(sampler):
    return {name: getattr(sampler, name) for name in RELEASED_GVM}


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return fit(tmp_path_factory.mktemp("first"), GVM(**RELEASED_GVM), 1, lr=1e-4)[1]


class ClosedGVM(GVM):
    def __init__(self):
        super().__init__(beta=2.0)


@pytest.mark.parametrize("sampler, has_record", [(GVM, True), ("gvm", True), (ClosedGVM, False)])
def test_trainer_keeps_the_released_defaults(sampler, has_record, checkpoint, tmp_path):
    file = make_released(checkpoint, tmp_path / "released.ckpt", has_record)
    for epochs in (2, 3):
        trainer, file = fit(tmp_path, sampler() if callable(sampler) else sampler, epochs, file)
        assert settings_of(trainer.datamodule.sampler) == RELEASED_GVM
        assert trainer.lightning_module.lr_choice.configured == 1e-4
        assert trainer.optimizers[0].param_groups[0]["initial_lr"] == 1e-4


def test_trainer_compares_given_values_that_are_defaults(checkpoint, tmp_path):
    file = make_released(checkpoint, tmp_path / "released.ckpt")
    with pytest.raises(UserError, match="reuse: False -> auto\n.*lr: 0.0001 -> auto"):
        fit(tmp_path, GVM(reuse="auto"), 2, file, lr="auto")
    with pytest.raises(UserError, match="reuse: False -> auto"):
        fit(tmp_path, "gvm", 2, file, reuse="auto")


def test_only_a_released_run_reuses_pilots_in_one_step(tmp_path):
    _, file = fit(tmp_path, Neyman(reuse=True), 1)
    trainer, _ = fit(tmp_path, Neyman(reuse=True), 2, file)
    assert trainer.datamodule.sampler.reuse is True
    assert trainer.lightning_module.lr_choice.configured == "auto"
    trainer, _ = fit(tmp_path, Neyman(reuse=True), 2, make_released(file, file))
    assert trainer.datamodule.sampler.reuse == "first_step"


def test_run_keeps_the_released_defaults_unless_they_are_given(tmp_path):
    train(tmp_path, 1, lr=1e-4, **RELEASED_GVM)
    file = (tmp_path / "checkpoints" / "last.ckpt").resolve()
    make_released(file, file)
    for name in ("lr", "reuse"):
        with pytest.raises(UserError, match=f"{name}: .* -> auto"):
            train(tmp_path, 2, ckpt_path="last", **{name: "auto"})
    for epochs, resume in ((2, "exact"), (3, "weights")):
        run = train(tmp_path, epochs, ckpt_path="last", resume=resume)
        assert run.summary["responses"] == epochs * (16 + 4 * 4)  # with pilots that do not train
        assert "auto_lr" not in torch.load(tmp_path / "checkpoints" / "last.ckpt")


def test_run_keeps_the_released_defaults_of_a_trainer(checkpoint, tmp_path):
    file = make_released(checkpoint, tmp_path / "released.ckpt")
    saves = Checkpoint(tmp_path / "trainer")
    trainer = make_trainer(tmp_path, saves, max_epochs=2, limit_val_batches=0)
    data = RolloutDataModule(sampler=GVM(), seed=0, **SIZES)
    with warm.process_kept():
        trainer.fit(GRPO("tiny", lora=LORA, updates=1, seed=0), datamodule=data, ckpt_path=file)
    settings = {"ckpt_path": str(tmp_path / "trainer"), "algo.updates": 1}
    with pytest.raises(UserError, match="power: 1.0 -> 0.5"):
        train(tmp_path / "given", 3, power=0.5, **settings)
    train(tmp_path / "run", 3, **settings)
    state = torch.load(tmp_path / "run" / "checkpoints" / "last.ckpt")
    config = state["callbacks"]["Loop"]["record"]["config"]
    assert RELEASED_GVM.items() <= config["sampler"].items()
    assert config["lr"] == 1e-4


def test_supervised_run_keeps_training_turns_with_loss_false(tmp_path, caplog):
    turns = [user("1 + 1?"), assistant("3", loss=False), user("No."), assistant("2")]
    settings = {"algo": "sft", "report": False, "logger": "csv", "assistant_turns": "all"}
    settings |= {"batch_size": 2, "updates_per_step": 1}
    settings["data"] = [{"messages": [user(str(i)), *turns]} for i in range(12)]
    with warm.process_kept():
        rlzoo.train(run_dir=tmp_path, max_updates=1, loss_keys=["weight"], **settings)
    file = (tmp_path / "checkpoints" / "last.ckpt").resolve()
    state = torch.load(file)
    config = state["callbacks"]["Loop"]["record"]["config"]
    del config["datamodule"]["loss_keys"]
    state["callbacks"]["Loop"]["record"] = {"config": config}
    torch.save(state, file)
    caplog.clear()
    with warm.process_kept():
        run = rlzoo.train(run_dir=tmp_path, max_updates=2, ckpt_path="last", **settings)
    assert run.summary["updates"] == 2
    assert "'loss' has no effect" in caplog.text + (tmp_path / "log.txt").read_text()
