"""`trainer.fit(module, datamodule=data)` with a LightningModule that is no rlzoo algorithm."""

from itertools import islice

import pytest
import torch
from lightning import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.strategies import ModelParallelStrategy

import rlzoo.callbacks
from rlzoo import GRPO, GVM, PODS, Auto, Dynamic
from rlzoo.callbacks import LogprobCheck, RankWatch, Validation, WeightSync
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from tests.rollouts.plain.small_training import (
    OwnModule,
    distance,
    largest_gap,
    make_data,
    make_policy,
    make_trainer,
    responses_of,
    train_in_loop,
)

pytestmark = pytest.mark.slow
SAMPLERS = {
    "gvm": GVM,
    "reused_pilots": lambda: GVM(reuse=True),
    "gvm_without_pilots": lambda: GVM(pilots=0),
    "auto": Auto,
    "pods": lambda: PODS(group_size=3),
    "dynamic": Dynamic,
}


class LateModule(OwnModule):
    """Builds its policy as Lightning recommends for large models."""

    def __init__(self):
        LightningModule.__init__(self)
        self.steps = []

    def configure_model(self):
        if not hasattr(self, "policy"):
            self.policy = make_policy()


def costs_of(data):
    """Without validation, which Lightning skips after a resume from an epoch's last batch."""
    names = ("responses/train", "responses/pilot", "tokens/train", "tokens/pilot", "updates")
    return {name: data.rollout_metrics.get(name) for name in names}


@pytest.mark.sweep("reused_pilots-OwnModule")
@pytest.mark.parametrize("kind", [OwnModule, LateModule])
@pytest.mark.parametrize("sampler", SAMPLERS)
def test_resume_is_exact_within_and_between_epochs(sampler, kind, tmp_path):
    def fit(callbacks=(), ckpt_path=None):
        module = kind()
        data = make_data()
        trainer = make_trainer(
            tmp_path,
            max_epochs=2,
            limit_val_batches=1,
            enable_checkpointing=bool(callbacks),
            callbacks=[SAMPLERS[sampler](), *callbacks],
        )
        trainer.fit(module, datamodule=data, ckpt_path=ckpt_path)
        assert trainer.callback_metrics["val/gap"] < 1e-4
        return module, data

    by_step = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, every_n_train_steps=1)
    by_epoch = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
    whole, whole_data = fit([by_step, by_epoch])
    assert len(whole.steps) == 6
    assert distance(whole.policy, make_policy()) > 0
    for name, num_done in (("step=2", 2), ("step=3", 3), ("epoch=0", 3), ("step=4", 4)):
        resumed, data = fit(ckpt_path=tmp_path / f"{name}.ckpt")
        assert responses_of(resumed.steps) == responses_of(whole.steps[num_done:]), name
        assert distance(resumed.policy, whole.policy) == 0, name
        assert costs_of(data) == costs_of(whole_data), name


@pytest.mark.heavy
@pytest.mark.parametrize("failing_call", [3, 5, 6])
def test_checkpoint_after_an_error_repeats_the_failed_step(failing_call, tmp_path, monkeypatch):
    def fit(*callbacks, ckpt_path=None):
        module = OwnModule()
        options = {"enable_checkpointing": bool(callbacks), "callbacks": [GVM(), *callbacks]}
        make_trainer(tmp_path, max_steps=6, **options).fit(
            module, datamodule=make_data(), ckpt_path=ckpt_path
        )
        return module

    whole = fit()
    generate = TransformersEngine.generate
    calls = []

    def fail_once(*arguments):
        calls.append(None)
        if len(calls) == failing_call:
            raise ZeroDivisionError
        return generate(*arguments)

    monkeypatch.setattr(TransformersEngine, "generate", fail_once)
    with pytest.raises(ZeroDivisionError):
        fit(ModelCheckpoint(tmp_path, "error", save_on_exception=True, every_n_epochs=0))
    resumed = fit(ckpt_path=tmp_path / "error.ckpt")
    assert distance(resumed.policy, whole.policy) == 0


@pytest.mark.sweep("1")
@pytest.mark.parametrize("failing_step", [0, 1, 2, 3])
def test_checkpoint_after_an_error_in_training_repeats_the_step(failing_step, tmp_path):
    class Failing(OwnModule):
        def training_step(self, rollouts, batch_idx):
            assert rollouts.rollout_step != failing_step
            return super().training_step(rollouts, batch_idx)

    def fit(module, *callbacks, **options):
        trainer = make_trainer(
            tmp_path, max_steps=4, enable_checkpointing=bool(callbacks), callbacks=[*callbacks]
        )
        trainer.fit(module, datamodule=make_data(sampler=GVM(reuse=True)), **options)
        return module

    with pytest.raises(AssertionError):
        fit(Failing(), OnExceptionCheckpoint(tmp_path, "error"))
    resumed = fit(OwnModule(), ckpt_path=tmp_path / "error.ckpt")
    assert distance(resumed.policy, fit(OwnModule()).policy) == 0


def test_resume_with_another_sampler_is_rejected(tmp_path):
    trainer = make_trainer(tmp_path, max_steps=1, callbacks=[GVM()])
    trainer.fit(OwnModule(), datamodule=make_data())
    trainer.save_checkpoint(tmp_path / "gvm.ckpt")
    with pytest.raises(UserError, match="sampler GVM, but this run has Uniform"):
        make_trainer(tmp_path, max_steps=2).fit(
            OwnModule(), datamodule=make_data(), ckpt_path=tmp_path / "gvm.ckpt"
        )


def test_trainer_must_get_the_data_module(tmp_path):
    module = OwnModule()
    with pytest.raises(UserError, match="datamodule=data"):
        make_trainer(tmp_path, max_steps=2).fit(
            module, islice(make_data().rollouts(module.policy), 2)
        )
    with pytest.raises(UserError, match="GVM needs a RolloutDataModule"):
        make_trainer(tmp_path, max_steps=2, callbacks=[GVM()]).fit(module, [0])


def test_gvm_sets_budgets_in_its_hook_and_every_sync_can_be_checked(tmp_path, monkeypatch):
    budgets = []
    compared = []

    class Watching(Callback):
        def on_train_epoch_start(self, trainer, module):
            budgets.append(sum(trainer.datamodule.budgets.values()))

    monkeypatch.setattr(WeightSync, "compare", lambda *_: compared.append(None))
    module = OwnModule()
    data = make_data()
    callbacks = [GVM(), Watching(), WeightSync("always")]
    make_trainer(tmp_path, max_epochs=2, callbacks=callbacks).fit(module, datamodule=data)
    assert budgets == [36, 36]
    assert len(compared) == 2 + 6  # pilots and steps
    assert largest_gap(module.steps) < 1e-4


@pytest.mark.heavy
def test_one_data_module_serves_a_loop_a_module_and_an_algorithm(tmp_path):
    data = make_data(sampler="gvm", **{"data.num_test": 3})
    policy = make_policy()
    suspended = data.rollouts(policy)
    steps = [(next(suspended), 0)]
    module = OwnModule(policy)
    module.test_step = lambda rollouts: steps.append((rollouts, 0))
    trainer = make_trainer(tmp_path, max_steps=2, precision="bf16-mixed")
    trainer.fit(module, datamodule=data)
    make_trainer(tmp_path, max_steps=1).fit(GRPO("tiny", updates=1), datamodule=data)
    steps += [*module.steps, (next(suspended), 0), *train_in_loop(make_policy(), data, 1)]
    assert [rollouts.rollout_step for rollouts, _ in steps] == [0, 1, 2, 4, 5]
    trainer.test(module, datamodule=data, verbose=False)
    assert len(steps[-1][0]) == 3 * 2


class WithBoundary(Callback):
    def on_boundary(self, run, algo):
        pass


@pytest.mark.parametrize(
    "options, named",
    [
        ({"callbacks": [Validation()]}, "callback Validation"),
        ({"callbacks": [WithBoundary()]}, "WithBoundary.on_boundary"),
        ({"precision": "bf16-true"}, "bf16-true"),
        ({"overfit_batches": 1}, "overfit_batches"),
    ],
)
def test_unsupported_trainer_is_named(options, named, tmp_path):
    with pytest.raises(UserError, match=f"{named}.* is not supported"):
        make_trainer(tmp_path, max_steps=1, **options).fit(OwnModule(), datamodule=make_data())


def test_error_for_lightnings_sharding_strategy_names_ours(tmp_path):
    trainer = make_trainer(tmp_path, strategy=ModelParallelStrategy())
    with pytest.raises(UserError, match=r"strategy=rlzoo.FSDP\(\)"):
        trainer.fit(OwnModule(torch.nn.Linear(1, 1)), datamodule=make_data())


def test_module_without_a_policy_is_told_to_store_one(tmp_path):
    module = OwnModule(torch.nn.Linear(1, 1))
    module.model = module.policy
    del module.policy
    with pytest.raises(UserError, match="OwnModule has no attribute `policy`"):
        make_trainer(tmp_path, max_steps=1).fit(module, datamodule=make_data())


def test_every_callback_of_rlzoo_works_or_declares_that_it_needs_an_algorithm():
    classes = [getattr(rlzoo.callbacks, name) for name in rlzoo.callbacks.__all__]
    undeclared = {kind for kind in classes if not getattr(kind, "needs_algorithm", False)}
    assert undeclared == {GVM, WeightSync, LogprobCheck, RankWatch}
