"""Each way into a run constructs a user's algorithm and sampler once."""

from collections import Counter

import pytest

import rlzoo
from rlzoo import GRPO, RolloutDataModule
from rlzoo.config.assembly.resolve import resolve
from rlzoo.config.choices import algorithm_choice
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.schema import check_settings
from rlzoo.samplers import Uniform
from tests.api.plain_trainers import plain_trainer
from tests.helpers import warm

pytestmark = pytest.mark.slow

DATA = {
    "num_train": 12,
    "num_val": 2,
    "prompts_per_epoch": 4,
    "responses_per_prompt": 2,
    "responses_per_step": 8,
    "max_response_tokens": 8,
    "engine": "transformers",
}
ONCE = {"algorithm": 1, "sampler": 1}
constructions = Counter()


class Counted(GRPO):
    def __init__(self, policy, **kwargs):
        constructions["algorithm"] += 1
        super().__init__(policy, clip_low=0.125, passes=2, **kwargs)


class CountedSampler(Uniform):
    def __init__(self):
        constructions["sampler"] += 1
        super().__init__()


def command(folder, *overrides):
    sampler = f"sampler._target_={__name__}.CountedSampler"
    warm.passed(folder, *warm.TOY, f"algo={__name__}.Counted", sampler, *overrides, small=False)


def function(folder, **settings):
    settings = DATA | {"max_responses": 16, "report": False, "logger": "csv"} | settings
    settings |= {"updates": 1, "val_responses": 1}
    with warm.process_kept():
        rlzoo.train(algo=Counted, sampler=CountedSampler, run_dir=folder, **settings)


def trainer(folder, max_epochs, ckpt_path=None):
    program = plain_trainer(folder, CountedSampler(), max_epochs=max_epochs, limit_val_batches=0)
    with warm.process_kept():
        program.fit(
            Counted("tiny", updates=1), datamodule=RolloutDataModule(**DATA), ckpt_path=ckpt_path
        )
    program.save_checkpoint(folder / "saved.ckpt")


def count(way, *args, **kwargs):
    constructions.clear()
    way(*args, **kwargs)
    return constructions


def test_command_constructs_once_also_when_it_resumes(tmp_path):
    assert count(command, tmp_path, "limits.max_responses=16") == ONCE
    assert count(command, tmp_path, "ckpt_path=last") == ONCE


def test_function_constructs_once_also_when_it_resumes(tmp_path):
    assert count(function, tmp_path, max_responses=8) == ONCE
    assert count(function, tmp_path, ckpt_path="last", resume="weights") == ONCE


def test_trainer_constructs_nothing_again(tmp_path):
    assert count(trainer, tmp_path, 1) == ONCE
    assert count(trainer, tmp_path, 2, tmp_path / "saved.ckpt") == ONCE


@pytest.mark.parametrize("overrides", ["plan=true", "plan=h100 trainer=gpu", "trial=true"])
def test_plan_and_trial_construct_once(overrides, tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 0.01)
    assert count(command, tmp_path, *overrides.split()) == ONCE


class Wrapping(GRPO):
    def __init__(self, policy, **kwargs):
        super().__init__(lambda: policy(), **kwargs)
        self.given_policy = policy


def test_wrapped_policy_gets_the_fitted_checkpointing():
    settings = DATA | {"run_dir": "unused", "model.gradient_checkpointing": "auto"}
    with configured_by((), algorithm_choice(Wrapping) | settings) as cfg:
        check_settings(cfg)
        algo = resolve(cfg).algo
    assert algo.given_policy.keywords["gradient_checkpointing"] is False
