"""Gradient checkpointing is set up without transformers' deprecated names."""

import pytest

from rlzoo import GRPO
from rlzoo.models.gradient_checkpointing import enable_checkpointing, is_checkpointing
from rlzoo.models.policy import load_policy
from tests.conftest import make_tiny_model

pytestmark = pytest.mark.filterwarnings("error::FutureWarning")


def test_setting_enables_it_without_a_warning():
    assert is_checkpointing(load_policy("tiny", gradient_checkpointing=True))


def test_users_model_keeps_it_without_a_warning():
    model = make_tiny_model()
    assert not is_checkpointing(model)
    enable_checkpointing(model)
    assert GRPO(model).policy_source.options_of(model)["gradient_checkpointing"] is True
