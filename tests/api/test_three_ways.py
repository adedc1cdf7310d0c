"""A Trainer, `rlzoo.train` and the command line build the same algorithm from the same class."""

import sys
from itertools import cycle
from pathlib import Path

import pytest
import torch
from hydra.utils import get_class
from safetensors.torch import load_file

import rlzoo
from rlzoo import GSPO, PPO, RolloutDataModule
from rlzoo.callbacks import Checkpoint, Validation
from rlzoo.config.algorithm_nodes import class_files
from rlzoo.config.composition import algorithm_file, compose_config, compose_node
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.launch import training
from rlzoo.loop.connection import connect
from rlzoo.loop.supervised import SFTDataModule
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from tests.api.plain_trainers import plain_trainer
from tests.conftest import make_tiny_model
from tests.helpers import warm

CLASSES = {x: get_class(path) for path, x in class_files().items() if x not in ("clipped", "sft")}
NEEDED = {"opd": {"teacher": "tiny"}}  # arguments without a default
# Each class trains in a Trainer and in one other way, and GRPO in all three.
WAYS = {name: [way] for name, way in zip(CLASSES, cycle(["python", "command"]))}
WAYS["grpo"] = ["python", "command"]
TRAINING = ("callbacks.validation=null", "callbacks.checkpoint=null")
DATA = {
    "num_train": 16,
    "num_val": 2,
    "prompts_per_epoch": 8,
    "responses_per_prompt": 4,
    "responses_per_step": 32,
    "max_response_tokens": 48,
    "val_responses": 1,
}
SUBCLASSES = """
from {module} import {name}

class Empty({name}):
    pass

class Passing({name}):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
"""


@pytest.fixture
def module_of(tmp_path, monkeypatch):
    """Writes a user's module, and imports it."""
    monkeypatch.syspath_prepend(tmp_path)

    def write(source):
        (tmp_path / "users_algorithms.py").write_text(source)
        return __import__("users_algorithms")

    yield write
    sys.modules.pop("users_algorithms", None)


def subclasses(module_of, algorithm):
    is_exported = hasattr(rlzoo, algorithm.__name__)
    module = "rlzoo" if is_exported else algorithm.__module__
    return module_of(SUBCLASSES.format(module=module, name=algorithm.__name__))


class Built(Exception):
    pass


@pytest.fixture
def built_by(monkeypatch, tmp_path):
    """The algorithm that a way to train constructs, without training it."""
    algorithms = []

    def stop(algo, data, limits):
        connect(algo, data)
        algorithms.append(algo)
        raise Built

    monkeypatch.setattr(training, "check_parts", stop)

    def build(way, algo, **settings):
        run_dir = tmp_path / f"run{len(algorithms)}"
        settings = DATA | settings
        count = len(algorithms)
        if way == "command":
            name = algo if isinstance(algo, str) else f"{algo.__module__}.{algo.__name__}"
            overrides = [f"{key}={value}" for key, value in settings.items()]
            outcome = warm.run(run_dir, f"algo={name}", *overrides, small=False)
            assert len(algorithms) > count, outcome.output
        else:
            with warm.process_kept(), pytest.raises(Built):
                rlzoo.train(algo=algo, run_dir=run_dir, report=False, **settings)
        return algorithms[-1]

    return build


def settings_of(algo):
    """The values that an algorithm trains with, of all keys that its file of conf/ has."""
    names = compose_node("algo", algorithm_file(type(algo))).keys()
    plain = (int, float, str, type(None))
    values = {n: getattr(algo, n) for n in names if isinstance(getattr(algo, n, ()), plain)}
    for name in ("tokens_per_microbatch", "temperature", "max_response_tokens"):
        del values[name]  # which follow the data module
    optimizer = algo.optimizer_factory([{"params": [torch.nn.Parameter(torch.zeros(1))]}])
    defaults = optimizer.defaults | {"betas": [*optimizer.defaults["betas"]]}
    values["optimizer"] = type(optimizer), defaults
    values["warm-up"] = algo.scheduler_factory.keywords
    return values


@pytest.mark.slow
@pytest.mark.sweep("gspo")
@pytest.mark.parametrize("name", CLASSES)
def test_class_subclass_and_name_have_equal_settings(name, module_of, built_by):
    algorithm = CLASSES[name]
    needed = NEEDED.get(name, {})
    module = subclasses(module_of, algorithm)
    expected = settings_of(algorithm("tiny", **needed))
    assert settings_of(module.Passing("tiny", **needed)) == expected
    assert settings_of(built_by("command", name, **needed)) == expected
    assert settings_of(built_by("command", module.Empty, **needed)) == expected
    assert settings_of(built_by("command", module.Passing, **needed)) == expected
    assert settings_of(built_by("python", module.Passing, **needed)) == expected


@pytest.mark.slow
@pytest.mark.sweep("grpo")
@pytest.mark.parametrize("name", CLASSES)
def test_class_subclass_and_name_make_equal_updates(name, module_of, tmp_path):
    """The same seed gives all three the same rollouts."""
    ways = WAYS[name]
    needed = NEEDED.get(name, {})
    if name == "opd":
        needed = {"teacher": str(other_teacher(tmp_path))}
    module = subclasses(module_of, CLASSES[name])
    settings = DATA | needed | {"max_responses": 32, "logger": "csv"}
    with warm.process_kept():
        algo = CLASSES[name]("tiny", seed=0, **needed)
        trainer = plain_trainer(tmp_path, max_epochs=1, gradient_clip_val=1.0, limit_val_batches=0)
        trainer.fit(algo, datamodule=RolloutDataModule(seed=0, **DATA))
        if "python" in ways:
            rlzoo.train(*TRAINING, algo=name, run_dir=tmp_path / "python", report=False, **settings)
    if "command" in ways:
        overrides = [f"{key}={value}" for key, value in settings.items()]
        subclass = f"algo={module.__name__}.Passing"
        warm.passed(tmp_path / "command", subclass, *overrides, *TRAINING, small=False)
    expected = algo.policy.state_dict()
    initial = algo.policy_source.build().state_dict()
    assert any(not torch.equal(x, initial[key]) for key, x in expected.items())
    for way in ways:
        weights = load_file(tmp_path / way / "policy/model.safetensors")
        assert all(torch.equal(x, expected[key]) for key, x in weights.items()), way


@pytest.mark.slow
@pytest.mark.parametrize("declares_defaults", [True, False])
def test_objects_have_the_model_defaults_of_the_command_line(declares_defaults, tmp_path):
    model = "tiny"
    if not declares_defaults:
        model = str(tmp_path / "model")
        make_tiny_model().save_pretrained(model)
        load_tokenizer("tiny").save_pretrained(model)
    group = "tiny" if declares_defaults else "hf"
    cfg = compose_config([f"model={group}", f"model.path={model}"], "train")
    checkpoint = Checkpoint(tmp_path)
    checkpoint.setup(plain_trainer(tmp_path), GSPO(model), "fit")
    assert checkpoint.every == cfg.callbacks.checkpoint.every
    assert Validation().every == cfg.callbacks.validation.every
    data = SFTDataModule(ArithmeticPrompts(), load_tokenizer(model))
    assert data.max_prompt_tokens == cfg.sizes.max_prompt_tokens
    assert data.max_response_tokens == cfg.sizes.max_solution_tokens
    assert data.on_too_long == cfg.sizes.on_too_long


def other_teacher(folder: Path) -> Path:
    """The tiny policy with other weights."""
    teacher = load_policy("tiny")
    teacher.model.norm.weight.data *= 0.5
    teacher.save_pretrained(folder / "teacher")
    load_tokenizer("tiny").save_pretrained(folder / "teacher")
    return folder / "teacher"


class Declared(GSPO):
    def __init__(self, *args, clip_low: float = 0.125, lr: float = 3e-5, **kwargs):
        super().__init__(*args, clip_low=clip_low, lr=lr, **kwargs)


class Fixed(GSPO):
    def __init__(self, policy, **kwargs):
        super().__init__(policy, clip_low=0.125, lr=3e-5, **kwargs)


class SetDefault(GSPO):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **({"clip_low": 0.125, "lr": 3e-5} | kwargs))


class Closed(GSPO):
    def __init__(self, policy, strength: float = 1.0):
        super().__init__(policy, clip_low=0.125 * strength, lr=3e-5)


class WithCritic(PPO):
    def __init__(self, *args, critic_lr: float = 0.5, **kwargs):
        super().__init__(*args, critic_lr=critic_lr, **kwargs)


@pytest.mark.slow
@pytest.mark.sweep("command-Fixed")
@pytest.mark.parametrize("algorithm", [Declared, Fixed, SetDefault, Closed, WithCritic])
@pytest.mark.parametrize("way", ["command", "python"])
def test_defaults_of_a_subclass_count_everywhere(way, algorithm, built_by):
    assert settings_of(built_by(way, algorithm)) == settings_of(algorithm("tiny"))


@pytest.mark.slow
@pytest.mark.parametrize("way, algorithm", [("command", SetDefault), ("python", Declared)])
def test_setting_with_the_parents_value_overrides_a_subclass(way, algorithm, built_by):
    given = {"clip_low": 3e-4, "lr": 1e-4}
    assert settings_of(built_by(way, algorithm, **given)) == settings_of(GSPO("tiny"))


@pytest.mark.slow
def test_configured_optimizer_has_the_lr_of_the_subclass(built_by):
    _, defaults = settings_of(built_by("command", Declared, weight_decay=0.5))["optimizer"]
    assert (defaults["lr"], defaults["weight_decay"]) == (3e-5, 0.5)


@pytest.mark.slow
@pytest.mark.heavy
def test_subclass_with_own_defaults_resumes_and_repeats(tmp_path):
    name = f"algo={__name__}.Fixed"
    warm.passed(tmp_path / "whole", name, "report=true")
    warm.passed(tmp_path / "parts", name, "limits.max_responses=16")
    warm.passed(tmp_path / "parts", name, "ckpt_path=last")
    warm.passed(tmp_path / "again", f"--config={tmp_path}/whole/config.yaml", small=False)
    files = [tmp_path / run / "policy/model.safetensors" for run in ("whole", "parts", "again")]
    whole, *others = map(load_file, files)
    assert all(torch.equal(x, other[key]) for other in others for key, x in whole.items())


class WithAdapters(GSPO):
    def __init__(self, policy, **kwargs):
        super().__init__(policy, lora={"r": 2}, **kwargs)


@pytest.mark.slow
@pytest.mark.heavy
def test_subclass_with_its_own_adapters_resumes_and_is_exported(tmp_path):
    name = f"algo={__name__}.WithAdapters"
    warm.passed(tmp_path, name, "limits.max_responses=16")
    warm.passed(tmp_path, name, "ckpt_path=last")
    assert load_policy(str(tmp_path / "policy")) and (tmp_path / "adapter").is_dir()


@pytest.mark.slow
def test_arguments_of_the_constructor_are_settings_of_algo():
    cfg = compose_config(["algo.lr=0.5", "algo.lora.r=4"], "train")
    assert (cfg.algo.optimizer.lr, cfg.model.lora) == (0.5, {"r": 4})
