"""What the run itself passes to a constructor is no setting, and a loaded model stays as it is."""

import numpy as np
import pandas as pd
import pytest
import torch
from lightning import Callback
from omegaconf import OmegaConf
from transformers import AutoModelForCausalLM

import rlzoo
from rlzoo.api.train import trained_run
from rlzoo.config.config_file import expand_config_file
from rlzoo.errors import UserError
from rlzoo.models.paths import TINY
from rlzoo.models.policy import load_policy
from rlzoo.records import local
from rlzoo.utils.targets import build, target_of
from tests.helpers import warm

CASES = [  # key, value, and the setting that the message names
    ("datamodule.prefetch", True, "pipeline=one_step"),
    ("datamodule.engine", "vllm", "Use engine="),
    ("datamodule.reward", "code", "Use reward="),
    ("datamodule.template", "plain", "Use template="),
    ("datamodule.trust_remote_code", True, "model.trust_remote_code="),
    ("algo.pad_token_id", 3, "tokenizer="),
    ("engine.transformers.eos_token_ids", [3], "stop="),
    ("trainer.enable_progress_bar", True, "+callbacks."),
]


@pytest.mark.slow
@pytest.mark.sweep("datamodule.prefetch")
@pytest.mark.parametrize("key, value, advice", CASES)
def test_an_argument_that_the_run_passes_is_refused(tmp_path, key, value, advice):
    message = warm.refused(tmp_path, f"{key}={value}", "plan=true")
    assert f"{key}=" in message and advice in message
    with pytest.raises(UserError, match=key) as error:
        rlzoo.train(*warm.SMALL, run_dir=tmp_path, **{key: value})
    assert advice in str(error.value)


def length(completions, **kwargs):
    return [float(len(text)) for text in completions]


@pytest.mark.slow
@pytest.mark.heavy
def test_frozen_layers_stay_frozen_in_a_run_its_resume_and_its_repeat(tmp_path):
    model = AutoModelForCausalLM.from_pretrained(TINY, dtype=torch.float32)
    model.model.layers[:3].requires_grad_(False)
    overrides = [text for text in warm.SMALL if not text.startswith("reward.")]
    settings = {"model": model, "reward": length, "run_dir": tmp_path / "run", "report": False}

    def check(run_dir):
        exported = load_policy(str(run_dir / "policy"))
        assert all(weight.requires_grad for weight in exported.parameters())
        for name, weight in model.named_parameters():
            assert torch.equal(weight, exported.get_parameter(name)) != weight.requires_grad, name

    rlzoo.train(*overrides, max_responses=16, **settings)
    check(tmp_path / "run")
    rlzoo.train(*overrides, ckpt_path="last", **settings)
    check(tmp_path / "run")
    warm.passed(tmp_path / "again", f"--config={tmp_path}/run/config.yaml", small=False)
    check(tmp_path / "again")
    model.requires_grad_(False)
    with pytest.raises(UserError, match="All weights of the policy are frozen"):
        rlzoo.train(model=model, run_dir=tmp_path / "frozen")


class Composed(Exception):
    """Ends a call once its settings are known, and holds them."""


@pytest.fixture
def settings_of(monkeypatch, tmp_path):
    def stop(cfg, *others):
        raise Composed(cfg)

    def compose(function, *overrides, **settings):
        with pytest.raises(Composed) as raised:
            function(*overrides, **settings)
        return raised.value.args[0]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("rlzoo.api.train.fit", stop)
    monkeypatch.setattr("rlzoo.cli.evaluate.evaluate", stop)
    return compose


@pytest.mark.slow
def test_overrides_reach_components_that_are_objects(settings_of):
    overrides = "reward.truncated=drop", "reward.parts.length.weight=2", "sampler.discount=0.5"
    objects = {"reward": length, "sampler": rlzoo.Auto, "callbacks": Callback()}
    cfg = settings_of(rlzoo.train, *overrides, **objects)
    assert (cfg.reward.truncated, cfg.reward.parts.length.weight) == ("drop", 2)
    assert cfg.sampler.discount == 0.5
    assert "custom_0" in cfg.callbacks
    with pytest.raises(UserError, match="second sampler"):
        rlzoo.train(sampler="uniform", callbacks=[rlzoo.GVM()])
    with pytest.raises(UserError, match="already instantiated"):
        rlzoo.train(algo=rlzoo.GRPO("tiny"))


@pytest.mark.slow
def test_loaded_model_takes_a_tokenizer_folder_and_stays_on_the_cpu(settings_of, monkeypatch):
    model = AutoModelForCausalLM.from_pretrained(TINY)
    model.config._name_or_path = ""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    cfg = settings_of(rlzoo.train, model=model, tokenizer=TINY, accelerator="cpu")
    assert cfg.trainer.deterministic


@pytest.mark.slow
@pytest.mark.parametrize("recipe, device", [([], "gpu"), (["experiment=user"], "cpu")])
def test_mapping_of_trainer_settings_keeps_the_accelerator(
    settings_of, monkeypatch, tmp_path, recipe, device
):
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment" / "user.yaml").write_text(USER_RECIPE)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: device == "gpu")
    overrides = f"hydra.searchpath=[file://{tmp_path}]", *recipe
    cfg = settings_of(rlzoo.train, *overrides, trainer={"gradient_clip_val": 0.5}, eval=None)
    assert (cfg.trainer.accelerator, cfg.trainer.gradient_clip_val) == (device, 0.5)
    assert not cfg.get("eval")


@pytest.mark.slow
@pytest.mark.parametrize(
    "recipe, keywords, accelerator",
    [
        ("defaults: [override /trainer: gpu4]\ntrainer: {accelerator: gpu}", {}, "gpu"),
        ("defaults: [override /trainer: gpu4]", {"accelerator": "cpu"}, "cpu"),
        ("trainer: {accelerator: cpu}", {}, "cpu"),
        ("defaults: [override /trainer: cpu]", {}, "cpu"),
    ],
)
def test_recipe_trains_on_the_requested_accelerator(
    settings_of, monkeypatch, tmp_path, recipe, keywords, accelerator
):
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment" / "user.yaml").write_text(f"# @package _global_\n{recipe}")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    search_path = f"hydra.searchpath=[file://{tmp_path}]"
    cfg = settings_of(rlzoo.train, search_path, "experiment=user", **keywords)
    assert cfg.trainer.accelerator == accelerator
    assert cfg.trainer.deterministic == (accelerator == "cpu")


def write_recipe(folder, trainer, settings=""):
    """Writes the recipe `user` and the trainer that it selects, and returns the search path."""
    recipe = f"# @package _global_\ndefaults: [override /trainer: user]\n{settings}"
    for group, text in {"trainer": trainer, "experiment": recipe}.items():
        (folder / group).mkdir()
        (folder / group / "user.yaml").write_text(text)
    return f"hydra.searchpath=[file://{folder}]"


@pytest.mark.slow
@pytest.mark.parametrize(
    "device, has_gpu, keywords, accelerator",
    [
        ("cuda", True, {}, "cuda"),
        ("cuda", True, {"accelerator": "cpu"}, "cpu"),
        ("cuda", False, {}, "cpu"),
        ("cpu", True, {}, "cpu"),
        ("cpu", False, {}, "cpu"),
    ],
)
def test_recipe_settings_apply_on_either_accelerator(
    settings_of, monkeypatch, tmp_path, caplog, device, has_gpu, keywords, accelerator
):
    base = "cpu" if device == "cpu" else "gpu"
    trainer = f"defaults: [{base}, _self_]\naccelerator: {device}\ngradient_clip_val: 0.25"
    search_path = write_recipe(tmp_path, trainer, "trainer: {max_epochs: 3}")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: has_gpu)
    cfg = settings_of(rlzoo.train, search_path, experiment="user", **keywords)
    assert cfg.trainer.accelerator == accelerator
    assert cfg.trainer.deterministic == (accelerator == "cpu")
    assert (cfg.trainer.gradient_clip_val, cfg.trainer.max_epochs) == (0.25, 3)
    assert "takes precedence" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides, keywords",
    [(["devices=1", "trainer.benchmark=false"], {}), ([], {"devices": 1, "benchmark": False})],
)
def test_arguments_override_the_trainer_of_a_recipe(settings_of, tmp_path, overrides, keywords):
    search_path = write_recipe(tmp_path, "defaults: [gpu, _self_]\ndevices: ???\nbenchmark: true")
    cfg = settings_of(rlzoo.train, search_path, *overrides, experiment="user", **keywords)
    assert (cfg.trainer.devices, cfg.trainer.benchmark) == (1, False)


USER_TRAINERS = {"auto": "devices: auto", "required": "devices: ???", "nodes": "num_nodes: 5"}
USER_RECIPE = """# @package _global_
defaults:
  - override /trainer: gpu4
trainer: {devices: 2}
"""
EXP3 = ["experiment=open_rs/exp3", "model=tiny", "data=arithmetic"]
# Overrides, keywords, whether there is a GPU, and the expected numbers of devices and nodes.
# torchrun starts 2 processes on each of 3 nodes.
LAYOUTS = [
    ([], {}, False, (2, 3)),
    (EXP3, {}, True, (2, 3)),
    (EXP3, {"trainer": {"accelerator": "cpu"}}, False, (2, 3)),
    (["experiment=user"], {}, False, (2, 3)),
    (["experiment=user", "devices=4"], {}, True, (4, 3)),
    ([], {"experiment": "user"}, True, (2, 3)),
    ([], {"experiment": "user", "trainer": {"num_nodes": 5}}, True, (2, 5)),
    (["devices=4"], {}, True, (4, 3)),
    (["trainer.num_nodes=1"], {}, False, (2, 1)),
    ([], {"trainer": {"devices": 4}}, False, (4, 3)),
    ([], {"trainer": "gpu4"}, True, (4, 3)),
    (["trainer=auto"], {}, False, (2, 3)),
    (["trainer=required"], {}, False, (2, 3)),
    (["trainer=nodes"], {}, False, (2, 5)),
]


@pytest.mark.slow
@pytest.mark.parametrize("overrides, keywords, has_gpu, layout", LAYOUTS)
def test_launcher_sets_only_the_numbers_that_the_script_leaves_open(
    settings_of, monkeypatch, tmp_path, overrides, keywords, has_gpu, layout
):
    (tmp_path / "trainer").mkdir()
    for name, line in USER_TRAINERS.items():
        (tmp_path / "trainer" / f"{name}.yaml").write_text(f"defaults: [cpu, _self_]\n{line}")
    (tmp_path / "experiment").mkdir()
    (tmp_path / "experiment" / "user.yaml").write_text(USER_RECIPE)
    torchrun = {"TORCHELASTIC_RUN_ID": "none", "WORLD_SIZE": "6", "LOCAL_WORLD_SIZE": "2"}
    for name, value in torchrun.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: has_gpu)
    search_path = f"hydra.searchpath=[file://{tmp_path}]"
    cfg = settings_of(rlzoo.train, search_path, *overrides, run_dir="run", **keywords)
    assert (cfg.trainer.devices, cfg.trainer.num_nodes) == layout


@pytest.mark.parametrize("load", [target_of, build])
def test_missing_object_is_explained_and_is_no_attribute(load):
    assert not hasattr(local, "absent")
    with pytest.raises(UserError, match="as a Python object"):
        load({"_target_": "rlzoo.records.local.absent"})


@pytest.mark.slow
def test_evaluate_takes_the_values_of_the_command_and_of_train(settings_of, tmp_path):
    (tmp_path / "config.yaml").touch()
    (tmp_path / "gsm8k").mkdir()
    run = rlzoo.load(tmp_path)
    settings = {"k": np.int64(2), "reward": ["math", f"{__name__}.length"], "model": TINY}
    cfg = settings_of(run.evaluate, "gsm8k", stop="x" * 300, **settings)
    assert (cfg.eval.gsm8k.k, cfg.model.path) == (2, str(TINY))
    assert [*cfg.reward.parts] == ["accuracy", "length"]
    assert len(cfg.run_dir.rpartition("/")[2]) <= 255
    with pytest.raises(UserError, match="one column"):
        run.generate(pd.DataFrame({"question": ["1+1"]}))


class Bonus(rlzoo.GRPO):
    def __init__(self, *args, bonus=0.0, discount=1.0, verbose=False, table=None, **shared):
        super().__init__(*args, **shared)


@pytest.mark.slow
def test_arguments_of_a_class_reach_it_unchanged(settings_of, tmp_path):
    table = {1: 2, "v1.5": 3}
    overrides = "algo.bonus=2", "verbose=true", "n_max=12"
    from_objects = settings_of(rlzoo.train, *overrides, algo=Bonus, sampler=rlzoo.GVM, table=table)
    (tmp_path / "run.yaml").write_text(
        f"algo: {{_target_: {__name__}.Bonus, bonus: 2, table: {table}}}\n"
        "sampler: {_target_: rlzoo.samplers.GVM, n_max: 12}\n"
        "verbose: true\n"
    )
    from_file = settings_of(rlzoo.train, *expand_config_file(["--config", "run.yaml"]))
    for cfg in (from_objects, from_file):
        assert (cfg.algo.bonus, cfg.algo.verbose, cfg.algo.table) == (2, True, table)
        assert cfg.sampler.n_max == 12
    with pytest.raises(UserError, match=r"sampler\.discount or algo\.discount"):
        rlzoo.train(algo=Bonus, sampler="auto", discount=0.5)
    with pytest.raises(UserError, match="run_dir=out"):
        rlzoo.train("output_dir=out")


def test_a_loaded_run_gets_its_own_lambda(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.yaml").touch()
        with local.owned_by({}) as objects:
            path = local.path_of(lambda name=name: name, "reward")
        settings = {"run_dir": str(tmp_path / name), "trial": False, "algo": {}, "callbacks": {}}
        trained_run(OmegaConf.create(settings), objects)
    with local.owned_by(rlzoo.load(tmp_path / "a")._local_objects):
        assert local.object_at(path)() == "a"
