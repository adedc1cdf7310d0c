"""A Trainer and the command line describe the same run equally, so each resumes the other's."""

from functools import partial

import pytest
from torch.optim import AdamW

from rlzoo import GRPO, PPO, RolloutDataModule
from rlzoo.config.composition import algorithm_file, compose_node
from rlzoo.config.names import to_container
from rlzoo.loop.supervised import SFTDataModule
from rlzoo.migration.records import record_of_command
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.records.effects import Caller
from rlzoo.records.record import Record
from rlzoo.utils.conf_folder import option_names
from rlzoo.utils.targets import build, target_of
from tests.config.assembly.records import noticed, record_of, resolve_command, trainer_record

pytestmark = pytest.mark.slow
DATA = {"num_train": 256, "num_val": 2, "engine": "transformers"}
REQUIRED = {"opd": {"teacher": "tiny"}}


def differences(folder, algo, data, resolved):
    """The changes that each of four resumes names, by the origin of its checkpoint."""
    of_trainer = trainer_record(folder, algo, data)
    of_command = record_of(resolved)
    released = Record.from_dict(record_of_command({"config": resolved.config}))
    named = {
        "trainer": noticed(of_trainer, of_command, Caller.TRAINER),
        "command": noticed(of_command, of_trainer, Caller.TRAINER),
        "released": noticed(released, of_trainer, Caller.TRAINER),
        "released, on the command line": noticed(released, of_command),
    }
    return {name: texts for name, texts in named.items() if texts}


def preset_arguments(node, defaults):
    """The keys in which a file of conf/ departs from the file of its class."""
    values = to_container(node, resolve=False)
    default_values = to_container(defaults, resolve=False)
    return {key: x for key, x in values.items() if (key, x) not in default_values.items()}


@pytest.mark.sweep("grpo", "ppo")
@pytest.mark.parametrize("name", sorted({*option_names("algo")} - {"shared", "clipped", "sft"}))
def test_every_algorithm_has_equal_records(name, tmp_path):
    node = compose_node("algo", name)
    cls = target_of(node)
    required = REQUIRED.get(name, {})
    arguments = preset_arguments(node, compose_node("algo", algorithm_file(cls))) | required
    resolved = resolve_command(name, sampler="uniform", **DATA, **required)
    algo = cls("tiny", **arguments)
    assert differences(tmp_path, algo, RolloutDataModule(**DATA), resolved) == {}


def test_supervised_run_has_equal_records(tmp_path):
    resolved = resolve_command("sft", num_train=256, num_val=2, max_updates=50)
    algo = target_of(resolved.settings.algo)("tiny")
    data = SFTDataModule(build(resolved.settings.data), load_tokenizer("tiny"))
    assert differences(tmp_path, algo, data, resolved) == {}


@pytest.mark.sweep("gvm")
@pytest.mark.parametrize("is_object", [False, True])
@pytest.mark.parametrize("name", option_names("sampler"))
def test_every_sampler_has_equal_records(name, is_object, tmp_path):
    sampler = name
    if is_object:
        node = compose_node("sampler", name)
        defaults = compose_node("sampler", name.removesuffix("_paper"))
        sampler = target_of(node)(**preset_arguments(node, defaults))
    data = RolloutDataModule(sampler=sampler, **DATA)
    resolved = resolve_command("grpo", sampler=name, **DATA)
    assert differences(tmp_path, GRPO("tiny"), data, resolved) == {}


def test_default_rate_of_adapters_has_equal_records(tmp_path):
    lora = {"r": 2}
    resolved = resolve_command("grpo", sampler="uniform", **{"model.lora": lora}, **DATA)
    assert resolved.algo.lr_choice.configured == "auto"
    algo = GRPO("tiny", lora=lora)
    assert differences(tmp_path, algo, RolloutDataModule(**DATA), resolved) == {}


def test_other_rate_of_the_critic_is_a_change(tmp_path):
    resolved = resolve_command("ppo", sampler="uniform", critic_lr=0.01, **DATA)
    named = differences(tmp_path, PPO("tiny"), RolloutDataModule(**DATA), resolved)
    assert named["trainer"] == ["algo.critic_lr: 0.001 -> 0.01"]
    assert named["command"] == named["released"] == ["algo.critic_lr: 0.01 -> 0.001"]


def test_optimizer_with_the_default_rate_is_compared(tmp_path):
    resolved = resolve_command("grpo", sampler="uniform", weight_decay=0.5, **DATA)
    named = differences(tmp_path, GRPO("tiny"), RolloutDataModule(**DATA), resolved)
    assert named["trainer"] == ["algo.optimizer.weight_decay: 0.01 -> 0.5"]
    assert named["command"] == named["released"] == ["algo.optimizer.weight_decay: 0.5 -> 0.01"]


class Wrapping(GRPO):
    def __init__(self, policy, optimizer, **kwargs):
        super().__init__(policy, partial(optimizer, amsgrad=True, weight_decay=0.5), **kwargs)


def test_optimizer_that_a_subclass_wraps_is_compared(tmp_path):
    resolved = resolve_command(Wrapping, sampler="uniform", lr=1e-4, **DATA)

    def compare(**arguments):
        optimizer = partial(AdamW, **{"lr": 1e-4, "betas": (0.9, 0.95)} | arguments)
        algo = Wrapping("tiny", optimizer, scheduler=resolved.algo.scheduler_factory)
        return differences(tmp_path, algo, RolloutDataModule(**DATA), resolved)

    assert compare() == {}
    assert compare(eps=0.5)["command"] == ["algo.optimizer.eps: 1e-08 -> 0.5"]
    assert compare(lr=1e-3)["command"] == ["algo.optimizer.lr: 0.0001 -> 0.001"]
