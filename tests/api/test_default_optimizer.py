"""`default_optimizer` and `default_scheduler` of a subclass count in every way to train."""

from functools import partial

import pytest
import torch
from safetensors.torch import load_file

from rlzoo import GRPO
from rlzoo.config import subclasses
from rlzoo.config.assembly.algorithm import build_algorithm
from rlzoo.config.choices import algorithm_choice
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.schema import check_settings

# Imported before a test patches a function that this module would then keep.
from rlzoo.launch import training  # noqa: F401
from rlzoo.loop.supervised import SFT
from tests.helpers import warm
from tests.helpers.other_version import mark_as_other_version

pytestmark = pytest.mark.slow

SHORT = (*warm.TOY, "callbacks.validation=null")


class WithSGD(GRPO):
    def default_optimizer(self):
        return partial(torch.optim.SGD, momentum=0.5)


class WithDecay(GRPO):
    def default_scheduler(self):
        return partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.5)


class WithBoth(WithSGD, WithDecay):
    pass


class WithConstructor(WithSGD):
    def __init__(self, *args, lr: float = 3e-5, **kwargs):
        super().__init__(*args, lr=lr, **kwargs)


class Supervised(SFT):
    default_optimizer = WithSGD.default_optimizer


def configured(algorithm, **settings):
    with configured_by((), algorithm_choice(algorithm) | settings) as cfg:
        check_settings(cfg)
        return build_algorithm(cfg)


def optimization(algo):
    optimizer = algo.optimizer_factory([torch.nn.Parameter(torch.zeros(1))])
    scheduler = algo.scheduler_factory
    return type(optimizer), optimizer.defaults, scheduler.func, scheduler.keywords


@pytest.mark.sweep("settings0-WithBoth")
@pytest.mark.parametrize("algorithm", [WithSGD, WithDecay, WithBoth, WithConstructor])
@pytest.mark.parametrize("settings", [{}, {"lr": 0.25}])
def test_settings_give_the_optimizer_of_the_class(algorithm, settings):
    expected = optimization(algorithm("tiny", **settings))
    assert optimization(configured(algorithm, **settings)) == expected


@pytest.mark.parametrize("algorithm", [WithSGD, WithConstructor, Supervised])
def test_configured_schedule_keeps_the_optimizer_of_the_class(algorithm):
    algo = configured(algorithm, max_updates=9, **{"algo.scheduler.num_warmup_steps": 3})
    kind, _, _, schedule = optimization(algo)
    assert (kind, schedule["num_warmup_steps"]) == (torch.optim.SGD, 3)


def trained_with(run_dir):
    state = torch.load(run_dir / "checkpoints/last.ckpt", weights_only=True)
    group = state["optimizer_states"][0]["param_groups"][0]
    return "SGD" if "momentum" in group else "AdamW"


def test_setting_that_replaces_a_hook_is_named(tmp_path):
    settings = *SHORT, "algo.optimizer.weight_decay=0.5", "limits.max_responses=16"
    output = warm.passed(tmp_path, *settings, f"algo={__name__}.WithBoth", small=False)
    assert trained_with(tmp_path) == "AdamW"
    assert "WithBoth.default_optimizer is not used" in output
    assert "WithBoth.default_scheduler is not used" in output


@pytest.mark.sweep("WithBoth-settings0-SGD", "WithBoth-settings1-AdamW")
@pytest.mark.parametrize(
    "name, settings, optimizer",
    [
        ("WithBoth", (), "SGD"),
        ("WithBoth", ("lr=3e-4",), "AdamW"),
        ("WithConstructor", ("algo.scheduler.num_warmup_steps=3",), "AdamW"),
    ],
)
def test_run_resumes_with_its_optimizer(name, settings, optimizer, tmp_path, monkeypatch):
    """Runs with AdamW begin as in early versions, which did not look for the hooks."""
    settings = (*SHORT, f"algo={__name__}.{name}", *settings)
    with monkeypatch.context() as released:
        if optimizer == "AdamW":
            released.setattr(subclasses, "overridden_defaults", lambda algorithm: set())
        warm.passed(tmp_path / "whole", *settings, small=False)
        warm.passed(tmp_path / "parts", *settings, "limits.max_responses=16", small=False)
    mark_as_other_version(tmp_path / "parts")
    if optimizer == "AdamW":
        settings += ("algo.optimizer.weight_decay=0.01",)  # as docs/upgrading.md says
    output = warm.passed(tmp_path / "parts", *settings, "ckpt_path=last", small=False)
    assert trained_with(tmp_path / "parts") == optimizer
    assert ("default_optimizer is not used" in output) == (optimizer == "AdamW")
    whole, parts = (
        load_file(tmp_path / x / "policy/model.safetensors") for x in ("whole", "parts")
    )
    assert all(torch.equal(x, parts[key]) for key, x in whole.items())
