"""What a data module keeps from one `fit` to the next."""

import copy

import pytest

from rlzoo import GRPO, GVM
from tests.rollouts.plain.small_training import make_data, make_trainer

pytestmark = [pytest.mark.slow, pytest.mark.heavy]


def test_pilots_are_dropped_once_the_policy_has_trained_on_other_data(tmp_path):
    algo = GRPO("tiny", updates=1)
    data = make_data(sampler=GVM())
    make_trainer(tmp_path, max_steps=1).fit(algo, datamodule=data)
    make_trainer(tmp_path, max_steps=2).fit(algo, datamodule=make_data(seed=1))
    make_trainer(tmp_path, max_steps=1).fit(algo, datamodule=data)
    assert not algo.loop.run.rollouts.has_old_tokens


def test_data_module_can_be_copied_after_a_fit(tmp_path):
    data = make_data()
    make_trainer(tmp_path, max_steps=1).fit(GRPO("tiny", updates=1), datamodule=data)
    data.trainer = None
    assert copy.deepcopy(data).rollout_step == 1
