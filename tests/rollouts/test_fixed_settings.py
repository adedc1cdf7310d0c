"""Assigning a setting that a data module has already read raises an error."""

from contextlib import closing
from unittest import mock

import pytest
from lightning.pytorch.callbacks import LambdaCallback

from rlzoo import GRPO, GVM, RolloutDataModule, Uniform
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.errors import UserError
from rlzoo.models.paths import TINY
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.stream import RolloutStream
from tests.rollouts.plain.small_training import make_data, make_policy, make_trainer

pytestmark = pytest.mark.slow
CHANGES = {
    "temperature": 0.5,
    "top_p": 0.9,
    "top_k": 5,
    "stop": "=",
    "max_response_tokens": 4,
    "prompts_per_epoch": 12,
}


@pytest.mark.sweep("temperature")
@pytest.mark.parametrize("name", CHANGES)
def test_own_loop_rejects_a_change_and_continues_once_it_is_undone(name):
    data = make_data()
    policy = make_policy()
    with closing(data.rollouts(policy)) as steps:
        next(steps)
        original = getattr(data, name)
        setattr(data, name, CHANGES[name])
        with pytest.raises(UserError, match=f"{name} was changed from {original!r} to"):
            next(steps)
    setattr(data, name, original)
    with closing(data.rollouts(policy)) as steps:
        next(steps)
    assert data.rollout_step == 2


@pytest.mark.heavy
def test_stop_strings_cannot_change_in_place():
    data = make_data(stop=["="])
    with closing(data.rollouts(make_policy())) as steps:
        next(steps)
        data.stop.append("1")
        with pytest.raises(UserError, match="stop was changed"):
            next(steps)


def test_data_module_with_loaded_prompts_takes_an_assignment_before_setup():
    data = RolloutDataModule(ArithmeticPrompts(), load_tokenizer(str(TINY)), Uniform())
    data.temperature = 0.7
    data.setup("fit")
    assert data.params.temperature == data.val_params.temperature == 0.7


@pytest.mark.heavy
def test_callback_cannot_schedule_the_temperature(tmp_path):
    data = make_data()
    cool = LambdaCallback(on_train_batch_end=lambda *_: setattr(data, "temperature", 0.5))
    trainer = make_trainer(tmp_path, max_steps=2, callbacks=[cool])
    with pytest.raises(UserError, match="temperature was changed from 1.0 to 0.5"):
        trainer.fit(GRPO("tiny", updates=1), datamodule=data)


@pytest.mark.heavy
def test_validation_after_a_fit_takes_only_its_own_settings(tmp_path):
    algo = GRPO("tiny", updates=1)
    data = make_data()
    data.temperature = 0.7
    trainer = make_trainer(tmp_path, max_steps=1, limit_val_batches=1)
    trainer.fit(algo, datamodule=data)
    assert algo.temperature == 0.7

    data.val_temperature = 0.5
    trainer.validate(algo, datamodule=data)
    assert data.val_params.temperature == 0.5

    data.temperature = 0.5
    with pytest.raises(UserError, match="temperature was changed from 0.7 to 0.5"):
        trainer.validate(algo, datamodule=data)


@pytest.mark.heavy
def test_error_comes_before_any_pilots_are_generated(tmp_path, monkeypatch):
    generate_pilots = mock.create_autospec(
        RolloutStream.generate_pilots, side_effect=RolloutStream.generate_pilots
    )
    monkeypatch.setattr(RolloutStream, "generate_pilots", generate_pilots)
    data = make_data(sampler=GVM())
    cool = LambdaCallback(on_train_epoch_end=lambda *_: setattr(data, "temperature", 0.5))
    trainer = make_trainer(tmp_path, max_epochs=2, callbacks=[cool])
    with pytest.raises(UserError, match="temperature was changed"):
        trainer.fit(GRPO("tiny", updates=1), datamodule=data)
    # Only the first epoch generated pilots.
    assert generate_pilots.call_count == 1
