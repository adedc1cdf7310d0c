"""Lightning's hooks are called as for any module, and may be overridden as its manual shows."""

import functools
import inspect

import pytest
import torch
from lightning import Callback, LightningDataModule, LightningModule
from lightning.pytorch.demos.boring_classes import BoringDataModule, BoringModel

from rlzoo import GRPO, RolloutDataModule
from rlzoo.errors import UserError
from tests.lightning_table.hook_names import (
    TRACED,
)
from tests.lightning_table.programs import (
    SMALL_MICROBATCHES,
    Watch,
    fit,
    make_algo,
    make_data,
    make_trainer,
    weights,
)

pytestmark = pytest.mark.slow


def traced(parent, base, calls):
    """A subclass that records each call of the hooks of one of Lightning's classes."""

    def hook(name):
        def method(self, *args, **kwargs):
            calls.append(f"{base.__name__}.{name}")
            result = getattr(parent, name)(self, *args, **kwargs)
            return result or {"traced": True} if name == "state_dict" else result

        method.__signature__ = inspect.signature(getattr(parent, name))
        return method

    members = {name: hook(name) for name in TRACED[base]}
    return type("Traced", (parent,), members | {"__module__": __name__})


class Predicts(GRPO):
    def predict_step(self, batch, batch_idx):
        return self(batch)

    def forward(self, batch):
        return batch


class WithPredictions(RolloutDataModule):
    def predict_dataloader(self):
        return [torch.zeros(1)]


class Fails(Callback):
    def on_train_start(self, *args):
        raise KeyError("fails")


def trace(folder, module, data, build_module, build_data):
    """The calls in a fit, a validation, a test of a checkpoint, a prediction and an error."""
    calls = []
    module = build_module(traced(module, LightningModule, calls))
    data = build_data(traced(data, LightningDataModule, calls))
    callback = traced(Callback, Callback, calls)()
    limits = {f"limit_{stage}_batches": 1 for stage in ("val", "test", "predict")}
    trainer = make_trainer(folder, callback, limit_train_batches=4, **limits)
    trainer.fit(module, datamodule=data)
    trainer.validate(module, datamodule=data, verbose=False)
    trainer.test(module, datamodule=data, ckpt_path="best", verbose=False)
    trainer.predict(module, datamodule=data)
    with pytest.raises(KeyError):
        make_trainer(folder, callback, Fails(), limit_val_batches=0).fit(module, datamodule=data)
    return calls


@pytest.mark.usefixtures("short_responses")
def test_hooks_are_called_as_for_lightnings_own_example(tmp_path):
    def build(kind):
        return kind()

    expected = trace(tmp_path / "boring", BoringModel, BoringDataModule, build, build)
    calls = trace(tmp_path / "rlzoo", Predicts, WithPredictions, make_algo, make_data)
    # rlzoo calls these once more: to check the subclass, and after an error.
    again = {"LightningDataModule.state_dict", "LightningDataModule.teardown"}
    assert [x for x in calls if x not in again] == [x for x in expected if x not in again]
    assert all(calls.count(name) >= expected.count(name) > 0 for name in again)
    # Lightning prefers the data module's hooks of the transfer to those of the module.
    transfer = {"on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer"}
    names = {f"{base.__name__}.{name}" for base, own in TRACED.items() for name in own}
    assert names - set(calls) == {f"LightningModule.{name}" for name in transfer}


def gradients(folder, kind=GRPO, **settings):
    """Those of two updates with several microbatches each; the weights do not change."""
    watch = Watch()
    algo = make_algo(kind, lr=0.0, tokens_per_microbatch=SMALL_MICROBATCHES)
    trainer = fit(folder, watch, algo=algo, max_steps=2, limit_val_batches=0, **settings)
    assert min(watch.microbatches) > 1
    return watch.gradients, trainer


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    found, _ = gradients(tmp_path_factory.mktemp("expected"))
    assert all(gradient.norm() > 0.01 for gradient in found)
    return found


class Warmup(GRPO):
    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure):
        optimizer.step(closure=optimizer_closure)


class Scaled(GRPO):
    def training_step(self, update, batch_idx):
        return {"loss": 0.25 * super().training_step(update, batch_idx), "more": 1}


class ScaledBackward(Scaled):
    def backward(self, loss):
        (2 * loss).backward()


class Transfers(GRPO):
    def on_before_batch_transfer(self, update, dataloader_idx):
        return self.doubled(update)

    def transfer_batch_to_device(self, update, device, dataloader_idx):
        return self.doubled(update)

    def on_after_batch_transfer(self, update, dataloader_idx):
        return self.doubled(update)

    def doubled(self, update):
        update.microbatches = [x.replaced(advantages=2 * x.advantages) for x in update.microbatches]
        return update


class OwnLoaders(Warmup):
    """Lightning ignores these beside a data module."""

    def train_dataloader(self):
        raise AssertionError

    val_dataloader = test_dataloader = predict_dataloader = train_dataloader


@pytest.mark.parametrize("kind, factor", [(ScaledBackward, 0.5), (Transfers, 8), (OwnLoaders, 1)])
def test_overridden_hook_reaches_every_microbatch_once(kind, factor, expected, tmp_path):
    found, _ = gradients(tmp_path, kind)
    torch.testing.assert_close(found, [factor * gradient for gradient in expected])


def test_term_that_training_step_adds_counts_once(expected, tmp_path):
    class Decays(GRPO):
        def training_step(self, update, batch_idx):
            decay = sum(p.square().sum() for p in self.parameters())
            return 2 * super().training_step(update, batch_idx) + decay / 2

    found, trainer = gradients(tmp_path, Decays)
    decay = weights(trainer.lightning_module)
    torch.testing.assert_close(found, [2 * gradient + decay for gradient in expected])


def test_training_step_returns_the_whole_loss_or_skips_with_none(tmp_path):
    losses = {}

    class Skips(GRPO):
        def training_step(self, update, batch_idx):
            loss = super().training_step(update, batch_idx)
            losses.setdefault(self.tokens_per_microbatch, []).append(float(loss.detach()))
            return None if batch_idx == 1 else loss

    for tokens in (SMALL_MICROBATCHES, 4096):
        algo = make_algo(Skips, tokens_per_microbatch=tokens)
        fit(tmp_path, algo=algo, limit_val_batches=0)
        assert (algo.ledger.updates, algo.ledger.counts["skipped/empty"]) == (3, 1)
    assert losses[SMALL_MICROBATCHES] == pytest.approx(losses[4096], abs=1e-4)


@pytest.mark.usefixtures("short_responses")
def test_epoch_that_a_hook_ends_does_not_shorten_the_next(tmp_path):
    class Ends(GRPO):
        def on_train_batch_start(self, update, batch_idx):
            return -1 if (self.current_epoch, batch_idx) == (0, 1) else None

    trainer = fit(tmp_path, algo=make_algo(Ends), max_epochs=2, limit_val_batches=0)
    assert trainer.global_step == 1 + 4


@pytest.mark.usefixtures("short_responses")
def test_own_optimizer_and_scheduler(tmp_path):
    class Own(GRPO):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=1e-3)
            schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
            return [optimizer], [schedule]

        def lr_scheduler_step(self, scheduler, metric):
            scheduler.step()
            scheduler.step()

    trainer = fit(tmp_path, algo=make_algo(Own), max_epochs=2, limit_val_batches=0)
    assert float(trainer.callback_metrics["lr"]) == pytest.approx(1e-3 / 4)


@pytest.mark.usefixtures("short_responses")
def test_hooks_that_are_empty_in_lightning_need_no_super(tmp_path):
    closed = []

    class Bare(GRPO):
        def setup(self, stage):
            self.stage = stage

        def on_fit_start(self):
            self.loaded = getattr(self, "loaded", None)

        def on_save_checkpoint(self, checkpoint):
            checkpoint["mine"] = 7

        def on_load_checkpoint(self, checkpoint):
            self.loaded = checkpoint["mine"]

    class BareData(RolloutDataModule):
        def teardown(self, stage):
            self.engine.close = lambda: closed.append(stage)

    options = {"lora": {"r": 2}, "kl_coef": 0.1}
    train = functools.partial(fit, tmp_path, limit_val_batches=0)
    first = train(algo=make_algo(Bare, **options), data=make_data(BareData))
    path = first.checkpoint_callback.best_model_path
    assert torch.load(path, weights_only=True)["lora"]["r"] == 2 and closed == ["fit"]
    algo = make_algo(Bare, **options)
    train(algo=algo, data=make_data(BareData), max_epochs=2, ckpt_path=path)
    expected = train(algo=make_algo(**options), max_epochs=2).lightning_module
    assert algo.loaded == 7 and torch.equal(weights(algo), weights(expected))


@pytest.mark.usefixtures("short_responses")
def test_data_module_that_does_not_load_its_position_is_refused(tmp_path):
    class Forgets(RolloutDataModule):
        def load_state_dict(self, state):
            self.mine = state

    path = fit(tmp_path, data=make_data(Forgets)).checkpoint_callback.best_model_path
    with pytest.raises(UserError, match=r"super\(\).load_state_dict"):
        fit(tmp_path, data=make_data(Forgets), max_epochs=2, ckpt_path=path)
