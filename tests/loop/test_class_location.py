"""Where a class lives changes neither its training nor its checks."""

import sys
from types import ModuleType

import pytest
import torch
from lightning import Callback
from lightning.pytorch.callbacks import TQDMProgressBar

import rlzoo
from rlzoo import GRPO, PPO, PolicyAlgorithm, RolloutDataModule
from rlzoo.algos.base.initial_weights import why_init_from_is_needed
from rlzoo.config.algorithm_nodes import class_files
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.subclasses import keep_only_set_arguments
from rlzoo.errors import UserError
from rlzoo.loop.checks.mistakes.hook_names import HOOKS, misnamed_hooks
from rlzoo.memory.inputs import optimizer_moments
from rlzoo.utils.overriding import overrides
from rlzoo.utils.targets import target_of
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import build, gradient
from tests.lightning_table.programs import SMALL_MICROBATCHES, fit, make_algo, weights

MODULES = ("mine", "rlzoo.algos.mine")
CONSTRUCTOR = (
    "def __init__(self, policy, width: float = 1, kl_estimator='k2', **shared):\n"
    "        super().__init__(policy, kl_estimator=kl_estimator, **shared); self.width = width"
)


@pytest.fixture
def define(monkeypatch):
    """Returns a function that defines the same class in each of the modules."""

    def classes(body, parent="GRPO"):
        for name in MODULES:
            module = ModuleType(name)
            monkeypatch.setitem(sys.modules, name, module)
            monkeypatch.setattr(rlzoo.algos, "mine", module, raising=False)
            source = f"import rlzoo, torch\nclass Mine(rlzoo.{parent}):\n    {body}"
            exec(source, vars(module))
            yield module.Mine

    return classes


def passing_on(hook):
    return f"def {hook}(self, *args, **kwargs): return super().{hook}(*args, **kwargs)"


@pytest.mark.slow
def test_every_hook_is_compared_with_the_base_class(define):
    for parent, hooks in (("GRPO", HOOKS), ("RolloutDataModule", ("setup", "val_dataloader"))):
        inherited = {x for x in hooks if overrides(getattr(rlzoo, parent), x)}
        assert inherited <= {"compute_advantages", "select", "check_options", "policy_loss"}
        for hook in hooks:
            for cls in define(passing_on(hook), parent):
                assert {x for x in hooks if overrides(cls, x)} == inherited | {hook}
    assert not overrides(type("Same", (GRPO,), {"setup": PolicyAlgorithm.setup}), "setup")
    assert not overrides(RolloutDataModule, "teardown") and not overrides(PPO, "on_fit_start")


def test_callbacks_of_lightning_are_base_classes():
    hook = "on_validation_batch_end"
    for parent in (Callback, TQDMProgressBar):
        assert not overrides(type("Mine", (parent,), {})(), hook)
        assert overrides(type("Mine", (parent,), {hook: print, "__module__": "rlzoo.x"})(), hook)


@pytest.mark.slow
@pytest.mark.parametrize("parent", ["GRPO", "PPO"])
@pytest.mark.parametrize(
    "hook", ["select", "build_models", "parameter_groups", "configure_optimizers", "optimizer_step"]
)
def test_defaults_follow_the_overridden_hooks(define, parent, hook):
    for cls in define(passing_on(hook), parent):
        algo = cls("tiny")
        has_auto_lr = algo.lr_choice.default(10**6, None) == "auto"
        assert has_auto_lr == (hook in ("select", "build_models"))
        assert (why_init_from_is_needed(algo) is not None) == (hook == "build_models")
        assert (optimizer_moments(algo) is None) == (hook == "configure_optimizers")


def test_constructor_is_treated_equally(define, caplog):
    for cls in define(CONSTRUCTOR):
        assert cls("tiny", width="wide").width == "wide"
        assert not caplog.messages, "its own default of kl_estimator needs no kl_coef"
        with pytest.raises(UserError, match="updates"):
            cls("tiny", updates=0)


@pytest.mark.slow
def test_command_line_keeps_the_defaults_of_the_class(define):
    for cls in define(CONSTRUCTOR):
        with configured_by([f"algo={cls.__module__}.Mine", "width=3"], {}) as cfg:
            keep_only_set_arguments(cfg)
            assert cfg.algo.width == 3 and "kl_estimator" not in cfg.algo


@pytest.mark.parametrize(
    "name, hook",
    [("compute_advantage", "compute_advantages"), ("advantages", "compute_advantages")],
)
def test_misnamed_hook_is_found_anywhere(define, name, hook):
    for cls in define(f"def {name}(self, rollouts): pass", "PPO"):
        assert misnamed_hooks(cls("tiny")) == {name: hook}


def test_no_shipped_algorithm_has_a_misnamed_hook():
    for path in class_files():
        assert not misnamed_hooks(object.__new__(target_of({"_target_": path}))), path


def test_wrong_shape_is_an_error_anywhere(define):
    for cls in define("def compute_advantages(self, rollouts): return torch.ones(5, 40)"):
        algo = build("grpo")
        algo.__class__ = cls
        with pytest.raises(UserError, match="Mine.compute_advantages returned"):
            gradient(algo, judged(recorded_rollouts((3, 2)), [1.0, 0.0, 0.0, 1.0, 0.0]))


@pytest.mark.slow
def test_returned_loss_and_refusals_hold_anywhere(define, tmp_path):
    zero_loss = "def training_step(self, *args): return 0 * super().training_step(*args)"
    for cls in define(zero_loss):
        algo = make_algo(cls, tokens_per_microbatch=SMALL_MICROBATCHES)
        algo.configure_model()
        before = weights(algo).clone()
        fit(tmp_path, algo=algo, max_steps=1, limit_val_batches=0, enable_checkpointing=False)
        assert torch.equal(weights(algo), before)
    for cls in define(passing_on("optimizer_zero_grad")):
        with pytest.raises(UserError, match="Overriding Mine.optimizer_zero_grad"):
            fit(tmp_path, algo=make_algo(cls))
