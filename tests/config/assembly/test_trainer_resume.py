"""A Trainer names what has changed since its checkpoint, and nothing else."""

import shutil
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from lightning import Callback
from safetensors.torch import load_file, save_file
from torch.optim import SGD, AdamW

from rlzoo import GRPO, RolloutDataModule
from rlzoo.callbacks.checkpoint import Checkpoint
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.environments import Environment
from rlzoo.errors import UserError
from rlzoo.loop.supervised import SFT, SFTDataModule
from rlzoo.models.paths import TINY
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.calling import Part
from rlzoo.rewards.parts import boxed
from rlzoo.rewards.weighted import WeightedReward
from tests.helpers import warm
from tests.lightning_table.programs import checksum, make_trainer

pytestmark = pytest.mark.slow
DATA = {  # one rollout step in an epoch
    **{"num_train": 12, "num_val": 2, "max_response_tokens": 8, "engine": "transformers"},
    **{"prompts_per_epoch": 4, "responses_per_prompt": 2, "responses_per_step": 8},
}


class Penalized(GRPO):
    def __init__(self, *args, strength: float = 0.25, **kwargs):
        super().__init__(*args, **kwargs)


@dataclass
class Length:
    limit: int = 4
    api_key: str = "a secret"
    num_calls: int = 0

    def __call__(self, completions, **columns):
        self.num_calls += 1
        return [float(len(text) < self.limit) for text in completions]


def weighted(weight=0.5, limit=4, truncated="score", **others):
    parts = {"accuracy": Part(checksum), "length": Part(Length(limit), weight), **others}
    return WeightedReward(parts, truncated=truncated)


class Accepted(Exception):
    pass


class StopsAtStart(Callback):
    def on_train_start(self, trainer, pl_module):
        raise Accepted


def fit(folder, *callbacks, ckpt_path=None, model="tiny", optimizer=None, **settings):
    epochs = 1 if ckpt_path is None else 9
    saves = any(isinstance(callback, Checkpoint) for callback in callbacks)
    trainer = make_trainer(
        folder, *callbacks, max_epochs=epochs, limit_val_batches=0, enable_checkpointing=saves
    )
    algo = settings.pop("algo", Penalized)(model, optimizer, lr=settings.pop("lr", 1e-4))
    data = RolloutDataModule(**DATA | settings)
    with warm.process_kept():
        trainer.fit(algo, datamodule=data, ckpt_path=ckpt_path)
    return trainer


def begin(folder, **settings):
    fit(folder, **settings).save_checkpoint(folder / "first.ckpt")
    return folder / "first.ckpt"


@pytest.fixture
def resume(tmp_path, caplog):
    """Returns the warnings of a resume, which stops before it trains."""

    def warnings_of(file, **settings):
        caplog.clear()
        with pytest.raises(Accepted):
            fit(tmp_path, StopsAtStart(), ckpt_path=file, **settings)
        return "\n".join(x.message for x in caplog.records if x.name.endswith("recording"))

    return warnings_of


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    optimizer = partial(AdamW, weight_decay=0.5)
    return begin(tmp_path_factory.mktemp("trainer"), reward=weighted(), optimizer=optimizer)


def test_changes_of_a_built_reward_are_named(checkpoint, resume):
    same = partial(resume, checkpoint, optimizer=partial(AdamW, weight_decay=0.5, eps=1e-8))
    assert same(reward=weighted()) == ""
    warning = same(reward=weighted(1.0, 8, "wrong", format=Part(boxed)))
    assert "reward.parts.length.weight: 0.5 -> 1.0" in warning
    assert "reward.parts.length.limit: 4 -> 8" in warning
    assert "reward.truncated: score -> wrong" in warning
    assert "reward.parts.format: null -> boxed" in warning
    assert "reward.parts.length: Length -> null" in same(reward=weighted(length=None))
    assert "a secret" not in str(torch.load(checkpoint)["callbacks"]["Loop"]["record"])


@pytest.mark.parametrize(
    "optimizer, line",
    [
        (AdamW, "weight_decay: 0.5 -> 0.01"),
        (partial(AdamW, weight_decay=0.5, amsgrad=True), "amsgrad: False -> True"),
    ],
)
def test_added_and_removed_optimizer_arguments_are_refused(optimizer, line, checkpoint, resume):
    with pytest.raises(UserError, match=line):
        resume(checkpoint, reward=weighted(), optimizer=optimizer)


def test_optimizer_class_without_a_rate_is_compared(resume, tmp_path):
    file = begin(tmp_path, reward=checksum, optimizer=AdamW, lr=None)
    assert resume(file, reward=checksum, optimizer=AdamW, lr=1e-3) == ""
    with pytest.raises(UserError, match="AdamW -> SGD"):
        resume(file, reward=checksum, optimizer=SGD, lr=None)


@pytest.mark.filterwarnings("ignore:Several reward functions could decide")
def test_changes_of_a_list_of_rewards_are_named(resume, tmp_path, own_warning_filters):
    file = begin(tmp_path, reward=[checksum, Length()])
    assert resume(file, reward=[checksum, Length()]) == ""
    warning = resume(file, reward=[checksum, Length(8), boxed])
    assert "limit: 4 -> 8" in warning and "reward.parts.boxed: null -> boxed" in warning


def test_released_checkpoint_accepts_a_built_reward(checkpoint, resume, tmp_path):
    state = torch.load(checkpoint)
    state["callbacks"]["Loop"]["record"] = {}
    optimizer = {"_target_": "torch.optim.adamw.AdamW", "weight_decay": 0.5, "lr": 1e-4}
    state["rlzoo_settings"] = {"reward": None, "algo": {"optimizer": optimizer}}
    torch.save(state, tmp_path / "released.ckpt")
    optimizer = partial(AdamW, weight_decay=0.5)
    assert resume(tmp_path / "released.ckpt", reward=weighted(), optimizer=optimizer) == ""


def test_other_weights_are_named_and_a_moved_model_is_not(checkpoint, resume, tmp_path):
    model = shutil.copytree(TINY, tmp_path / "model")
    same = partial(resume, checkpoint, optimizer=partial(AdamW, weight_decay=0.5), model=model)
    assert same(reward=weighted()) == ""
    weights = {name: 2 * x for name, x in load_file(TINY / "model.safetensors").items()}
    save_file(weights, model / "model.safetensors", {"format": "pt"})
    assert "model.path has different weights" in same(reward=weighted())


def test_weights_of_sources_and_tool_settings_are_named(resume, tmp_path):
    settings = {"data": ["arithmetic", "sums"], "environment": "calculator"}
    settings |= {"reward": boxed, "describe": False}
    file = begin(tmp_path, **settings)
    assert resume(file, **settings) == ""
    warning = resume(file, **settings, weights=[0.75, 0.25], max_turns=2)
    assert "sums.weight: null -> 0.25" in warning and "max_turns: 8 -> 2" in warning


def double(number: int) -> int:
    """Doubles a number.

    Args:
        number: any.
    """
    return 2 * number


def test_built_environment_is_compared_as_a_named_one(resume, tmp_path):
    file = begin(tmp_path, reward=boxed, tools=[double], describe=False)

    def built(**arguments):
        return Environment(tools=[double], describe=False, **arguments)

    assert resume(file, reward=boxed, environment=built()) == ""
    warning = resume(file, reward=boxed, environment=built(max_turns=2))
    assert "(environment.max_turns: 8 -> 2)" in warning


def test_other_order_of_supervised_examples_is_refused(tmp_path):
    def fit_supervised(*callbacks, ckpt_path=None, **arguments):
        source = ArithmeticPrompts(num_train=16, num_val=2)
        arguments = {"batch_size": 2, "updates_per_step": 1} | arguments
        data = SFTDataModule(source, load_tokenizer("tiny"), **arguments)
        trainer = make_trainer(tmp_path, *callbacks, max_epochs=2 if ckpt_path else 1)
        with warm.process_kept():
            trainer.fit(SFT("tiny"), datamodule=data, ckpt_path=ckpt_path)
        return trainer

    file = tmp_path / "first.ckpt"
    fit_supervised(seed=3).save_checkpoint(file)
    with pytest.raises(Accepted):
        fit_supervised(StopsAtStart(), ckpt_path=file)
    for name, value in {"batch_size": 4, "updates_per_step": 2, "group_by_length": False}.items():
        with pytest.raises(UserError, match=f"datamodule.{name}: .* -> {value}"):
            fit_supervised(ckpt_path=file, **{name: value})


def test_supervised_run_keeps_length_limits_that_the_program_does_not_give(tmp_path):
    def fit_supervised(*callbacks, ckpt_path=None, **limits):
        source = ArithmeticPrompts(num_train=4, num_val=2)
        sizes = {"batch_size": 2, "updates_per_step": 1}
        data = SFTDataModule(source, load_tokenizer("tiny"), **sizes, **limits)
        trainer = make_trainer(tmp_path, *callbacks, max_epochs=2 if ckpt_path else 1)
        with warm.process_kept():
            trainer.fit(SFT("tiny"), datamodule=data, ckpt_path=ckpt_path)
        return trainer

    file = tmp_path / "first.ckpt"
    fit_supervised(max_prompt_tokens=200, max_response_tokens=300).save_checkpoint(file)
    trainer = fit_supervised(ckpt_path=file)
    assert trainer.datamodule.max_prompt_tokens == 200
    assert trainer.datamodule.max_response_tokens == 300
    data = fit_supervised(ckpt_path=file, max_response_tokens=400).datamodule
    assert (data.max_prompt_tokens, data.max_response_tokens) == (200, 400)


def command(algo, *overrides):
    """The overrides for the run of `fit`."""
    sizes = [f"{name}={value}" for name, value in DATA.items()]
    name = "grpo" if algo is GRPO else f"{algo.__module__}.{algo.__name__}"
    others = ("sampler=uniform", "report=false", "trainer.gradient_clip_val=null")
    return (f"algo={name}", *sizes, *others, *overrides)


@pytest.mark.sweep("GRPO")
@pytest.mark.parametrize("algo", [GRPO, Penalized])
def test_checkpoint_of_the_command_line_resumes(algo, resume, tmp_path):
    overrides = command(algo, "max_responses=8", "reward=accuracy_format")
    warm.passed(tmp_path / "run", *overrides, small=False)
    same = partial(resume, tmp_path / "run" / "checkpoints" / "last.ckpt", algo=algo)
    assert same(reward="accuracy_format", lr=None) == ""
    assert "reward.parts.format: boxed -> null" in same(reward="math", lr=None)
    with pytest.raises(UserError, match="lr: 0.0001 -> 0.001"):
        same(reward="accuracy_format", lr=1e-3)


@pytest.mark.sweep("GRPO")
@pytest.mark.parametrize("algo", [GRPO, Penalized])
def test_command_line_compares_a_trainers_checkpoint(algo, tmp_path):
    fit(tmp_path, Checkpoint(tmp_path / "trainer"), algo=algo)
    overrides = command(algo, "max_responses=8", f"ckpt_path={tmp_path / 'trainer'}")
    output = warm.passed(tmp_path / "part", *overrides, "reward=accuracy_format", small=False)
    assert "Resumed with changes (reward.parts.format: null -> boxed):" in output
    message = warm.refused(tmp_path / "rate", *overrides, "lr=1e-3", small=False)
    assert "lr: 0.0001 -> 0.001" in message
