"""The learning rate that nobody sets is the same on all ways to train."""

from functools import partial

import pytest
import torch
import yaml
from lightning import Callback
from torch.optim.lr_scheduler import CosineAnnealingLR, OneCycleLR
from transformers import AutoModelForCausalLM

import rlzoo
from rlzoo import GRPO, RolloutDataModule
from rlzoo.algos.base.settings import recorded_lr
from rlzoo.cli.plan import plan_run
from rlzoo.config.assembly.resolve import resolve
from rlzoo.config.choices import algorithm_choice
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.schema import check_settings
from rlzoo.loop.supervised import SFT
from rlzoo.models.defaults import default_lr
from tests.api.plain_trainers import plain_trainer
from tests.helpers import warm
from tests.helpers.other_model import declare, make_other_model
from tests.helpers.other_version import mark_as_other_version

LORA = {"r": 2}
DATA = {"num_train": 8, "num_val": 2, "max_response_tokens": 8, "engine": "transformers"}
RATES = {  # by size, LoRA and declared rate
    ("small", False, None): "auto",
    ("small", False, 3e-5): 3e-5,
    ("small", True, None): "auto",
    ("small", True, 3e-5): "auto",
    ("large", False, None): 1e-6,
    ("large", False, 3e-5): 3e-5,
    ("large", True, None): 1e-5,
    ("large", True, 3e-5): 3e-5,
}


class Passing(GRPO):
    def __init__(self, *args, lr: float | None = None, **kwargs):
        super().__init__(*args, lr=lr, **kwargs)


class Closed(GRPO):
    def __init__(self, policy):
        super().__init__(policy)


class OwnRate(GRPO):
    def __init__(self, policy, **kwargs):
        super().__init__(policy, lr=0.5, **kwargs)


class OwnOptimizer(GRPO):
    def configure_optimizers(self):
        return torch.optim.SGD(self.policy.parameters(), lr=2 * self.hparams.lr)


class OwnGroups(GRPO):
    def parameter_groups(self):
        return [group | {"lr": 0.5} for group in super().parameter_groups()]


class Wrapping(GRPO):
    def __init__(self, policy, optimizer, **kwargs):
        super().__init__(policy, lambda groups: optimizer(groups), **kwargs)


class Started(Exception):
    pass


class StopAtStart(Callback):
    def on_fit_start(self, trainer, pl_module):
        raise Started


def rate_in_trainer(algo, folder):
    trainer = plain_trainer(folder, StopAtStart(), max_epochs=1)
    with warm.process_kept(), pytest.raises(Started):
        trainer.fit(algo, datamodule=RolloutDataModule(**DATA))
    assert algo.hparams.lr == algo.lr_choice.configured
    return algo.lr_choice.configured


def rate_in_run(algo, *overrides, **settings):
    settings = algorithm_choice(algo) | {"run_dir": "unused"} | DATA | settings
    with configured_by(overrides, settings) as cfg:
        check_settings(cfg)
        resolved = resolve(cfg)
        record = resolved.config
        assert resolved.algo.lr_choice.configured in (record["lr"], None)
    assert recorded_lr(record) == record["lr"]
    return record["lr"]


@pytest.fixture(scope="module")
def small_model(tmp_path_factory):
    return make_other_model(tmp_path_factory.mktemp("model"))


def test_rule_changes_at_a_billion_parameters():
    sizes = {"small": 10**9 - 1, "large": 10**9}
    assert {case: default_lr(sizes[case[0]], *case[1:]) for case in RATES} == RATES
    assert default_lr(None, True, "auto") == 1e-5


@pytest.mark.slow
@pytest.mark.sweep("small-False-None", "large-True-None")
@pytest.mark.parametrize("size, has_lora, declared", RATES)
def test_all_ways_choose_the_same_rate(size, has_lora, declared, tmp_path, monkeypatch):
    path = declare(make_other_model(tmp_path / "model"), declared and {"lr": declared})
    load = partial(AutoModelForCausalLM.from_pretrained, path)
    # At the limit itself, so that all ways must count the same parameters.
    limit = load().num_parameters() + (size == "small")
    monkeypatch.setattr("rlzoo.models.defaults.AUTO_LR_BELOW", limit)
    lora = LORA if has_lora else None
    adapters = ["model.lora={r: 2}"] * has_lora
    algorithms = {
        "directory": GRPO(path, lora=lora),
        "loaded": GRPO(load(), lora=lora),
        "function": Passing(load, lora=lora),
    }
    if has_lora and declared is None:
        from peft import LoraConfig, get_peft_model

        algorithms["peft"] = GRPO(get_peft_model(load(), LoraConfig(r=2)))
        algorithms["4 bits"] = GRPO(path, lora=lora, quantization="nf4")
    rates = {name: rate_in_trainer(algo, tmp_path) for name, algo in algorithms.items()}
    rates["name"] = rate_in_run("grpo", f"model={path}", *adapters)
    rates["subclass"] = rate_in_run(Closed, "model=hf", f"model.path={path}", *adapters)
    with configured_by([f"model={path}", *adapters], DATA | {"plan": True}) as cfg:
        plan_run(cfg)
        rates["plan"] = cfg.lr
    assert rates == dict.fromkeys(rates, RATES[size, has_lora, declared])


@pytest.mark.parametrize(
    "algorithm, scheduler, expected",
    [
        (GRPO, None, "auto"),
        (GRPO, partial(CosineAnnealingLR, T_max=9), "auto"),
        (GRPO, partial(CosineAnnealingLR, T_max=9, eta_min=1e-7), 1e-5),
        (GRPO, partial(OneCycleLR, max_lr=1e-4, total_steps=9), 1e-5),
        (GRPO, lambda optimizer: OneCycleLR(optimizer, 1e-4, 9), 1e-5),
        (SFT, None, 1e-5),
        (OwnOptimizer, None, 1e-5),
        (OwnGroups, None, 1e-5),
    ],
)
def test_algorithm_that_may_need_a_number_gets_one(algorithm, scheduler, expected):
    assert (
        algorithm("a/model", scheduler=scheduler, lora=LORA).lr_choice.default(1, None) == expected
    )


@pytest.mark.slow
@pytest.mark.sweep("sft", "Passing")
@pytest.mark.parametrize(
    "algo, overrides, expected",
    [
        ("sft", ["max_updates=1"], 1e-6),
        ("ppo", [], "auto"),
        ("ppo", ["critic_lr=${lr}"], 1e-6),
        ("grpo", ["lr=1e-6"], 1e-6),
        (Passing, ["weight_decay=0.5"], "auto"),
        (Wrapping, [], 1e-6),
        (Wrapping, ["model.lora={r: 2}"], 1e-5),
        ("ppo", ["critic_lr=${lr}", "model.lora={r: 2}"], 1e-5),
        (OwnRate, [], 0.5),
        (Closed, ["experiment=recipe"], 1e-6),
        (OwnRate, ["experiment=recipe"], 0.5),
    ],
)
def test_settings_that_need_a_number_keep_it(algo, overrides, expected, small_model, tmp_path):
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment" / "recipe.yaml").write_text("# @package _global_\nlr: 1.0e-6\n")
    search = f"hydra.searchpath=[file://{tmp_path}]"
    assert rate_in_run(algo, f"model={small_model}", search, *overrides) == expected


@pytest.mark.slow
@pytest.mark.sweep("first0-1e-06-algo0")
@pytest.mark.parametrize("algo", [["algo=ppo", "critic_lr=${lr}"], [f"algo={__name__}.Wrapping"]])
@pytest.mark.parametrize("first, expected", [(["lr=1e-6"], 1e-6), ([], 1e-5)])
def test_resumed_lora_run_keeps_its_number(algo, first, expected, small_model, tmp_path):
    settings = *algo, f"model={small_model}", "model.lora={r: 2}", "engine=transformers"
    settings += "datamodule.max_response_tokens=4", "callbacks.validation=null"
    warm.passed(tmp_path, *settings, *first, "limits.max_responses=16")
    mark_as_other_version(tmp_path)
    warm.passed(tmp_path, *settings, "ckpt_path=last")
    assert yaml.safe_load((tmp_path / "config.yaml").read_text())["lr"] == expected


@pytest.mark.slow
def test_own_optimizer_reads_a_number_from_hparams(small_model, tmp_path):
    assert rate_in_trainer(OwnOptimizer(small_model), tmp_path) == 1e-6


@pytest.mark.slow
@pytest.mark.heavy
def test_run_with_the_default_is_recorded_resumed_and_repeated(tmp_path):
    settings = f"algo={__name__}.Passing", "model.lora={r: 2}", "report=false"
    with warm.process_kept():
        whole = rlzoo.train(*warm.SMALL, *settings, run_dir=tmp_path / "whole")
    warm.passed(tmp_path / "parts", *settings, "limits.max_responses=16")
    warm.passed(tmp_path / "parts", *settings, "ckpt_path=last")
    output = warm.passed(tmp_path / "again", f"--config={tmp_path}/whole/config.yaml", small=False)
    assert "lr='auto'" not in output  # among the settings without effect
    rates = whole.metrics["lr"].dropna().tolist()
    assert rates[0] < 1e-6 < rates[1]
    for name in ("parts", "again"):
        assert yaml.safe_load((tmp_path / name / "config.yaml").read_text())["lr"] == "auto"
        assert rlzoo.load(tmp_path / name).metrics["lr"].dropna().tolist() == rates
