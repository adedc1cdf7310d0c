"""Every setting has one default: a program that builds an object gets what `rlzoo run` has."""

import inspect
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import yaml
from hydra.utils import get_object, instantiate

from rlzoo.algos import GSPO, PPO
from rlzoo.config.algorithm_nodes import class_files
from rlzoo.config.composition import compose_node
from rlzoo.learning.optimization import learning_rates
from rlzoo.loop.supervised import SFT
from rlzoo.utils.conf_folder import conf_dir
from tests.conftest import make_tiny_model

PRESETS = {  # settings in which a file differs from its class on purpose
    "callbacks/sft": {"monitor"},  # algo=sft measures no accuracy
    "curate/between": {"low", "high"},  # a choice of rows; the function alone excludes none
    "curate/pass_rate": {"at_least", "at_most"},
    "datamodule/rollouts": {"end_of_turn"},  # None means the same, or a resumed run's value
    "evaluate": {"dtype"},  # follows the device
    "logger/tensorboard": {"name", "version"},  # of a run directory, which has one run
    "model/hf": {"gradient_checkpointing"},  # follows the memory forecast
    "strategy/deepspeed_zero1": {"stage"},
    "strategy/deepspeed_zero3": {"stage"},
}
FOLDERS = ("algo", "experiment")  # variants of a class; recipes for a model or a paper
SGD = partial(torch.optim.SGD, lr=1.0)


def nodes(value: Any) -> Iterator[dict[str, Any]]:
    """All mappings in a configuration that name a class or a function of rlzoo."""
    if isinstance(value, dict):
        if str(value.get("_target_")).startswith("rlzoo"):
            yield value
        for child in value.values():
            yield from nodes(child)


def python_defaults(path: str) -> dict[str, Any]:
    """The default of each argument, those that go to a base class included."""
    target = get_object(path)
    kinds = [x for x in reversed(getattr(target, "__mro__", ())) if "__init__" in vars(x)]
    callables = [vars(kind)["__init__"] for kind in kinds] or [target]
    parameters = [p for x in callables for p in inspect.signature(x).parameters.values()]
    return {parameter.name: parameter.default for parameter in parameters}


@pytest.mark.slow
def test_classes_have_the_defaults_of_their_files():
    differing: dict[str, set[str]] = {}
    for file in sorted(conf_dir().rglob("*.yaml")):
        name = str(file.relative_to(conf_dir()).with_suffix(""))
        for node in nodes({} if name.startswith(FOLDERS) else yaml.safe_load(file.read_text())):
            for key, default in python_defaults(node["_target_"]).items():
                value = node.get(key, default)
                value = tuple(value) if isinstance(value, list) else value
                depends_on_others = isinstance(value, dict) or "${" in str(value)
                if default is not inspect.Parameter.empty and not depends_on_others:
                    if value != default:
                        differing.setdefault(name, set()).add(key)
    assert differing == PRESETS


def comparable(factory):
    """A partial of Python or of Hydra as its function and plain arguments."""
    keywords = factory.keywords.items()
    return factory.func, {name: tuple(x) if name == "betas" else x for name, x in keywords}


def test_constructors_name_lr_and_lora():
    for path in class_files():
        assert {"lr", "lora"} <= inspect.signature(get_object(path).__init__).parameters.keys()


@pytest.mark.slow
@pytest.mark.parametrize("model", ["tiny", "hf"])
def test_optimizer_and_schedule_are_those_of_the_files(model):
    node = compose_node("algo", "ppo", [f"model={model}"])
    algo = PPO("tiny" if model == "tiny" else "Qwen/Qwen2.5-1.5B")
    assert comparable(algo.optimizer_factory) == comparable(instantiate(node.optimizer))
    assert comparable(algo.scheduler_factory) == comparable(instantiate(node.scheduler))
    assert algo.critic_lr == node.critic_lr


@pytest.mark.slow
def test_optimizer_and_schedule_of_sft_are_those_of_its_file():
    node = compose_node("algo", "sft", ["model=tiny", "limits.max_updates=300"])
    algo = SFT("tiny")
    algo.trainer = SimpleNamespace(estimated_stepping_batches=300)
    assert comparable(algo.optimizer_factory) == comparable(instantiate(node.optimizer))
    rates = [
        learning_rates(schedule(SGD([torch.zeros(1)])), 300)
        for schedule in (algo.scheduler_factory, instantiate(node.scheduler))
    ]
    assert rates[0] == rates[1]


def test_a_subclass_may_set_what_it_passes_on():
    class Unclipped(GSPO):
        def __init__(self, policy, optimizer=None, **shared):
            super().__init__(policy, optimizer, dual_clip=5.0, **shared)

    algo = Unclipped(make_tiny_model, SGD, clip_low=0.1)
    assert (algo.dual_clip, algo.clip_low, algo.clip_high) == (5.0, 0.1, 4e-4)
