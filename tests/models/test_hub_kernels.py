"""transformers replaces layers with kernels from the hub by default, but not those of a policy."""

import shutil

import pytest
from transformers import AutoModelForCausalLM

import rlzoo
from rlzoo import GRPO
from rlzoo.models.paths import model_directory
from rlzoo.models.policy import load_policy


@pytest.mark.locked
def test_transformers_uses_kernels_by_default():
    """Otherwise the other tests of this file could not fail."""
    assert AutoModelForCausalLM.from_pretrained(model_directory("tiny")).use_kernels


def test_policy_is_loaded_without_kernels():
    assert not load_policy("tiny").use_kernels


def test_users_model_trains_without_kernels():
    model = AutoModelForCausalLM.from_pretrained(model_directory("tiny"))
    algo = GRPO(model)
    algo.configure_model()
    assert algo.policy is model
    assert not model.use_kernels


def test_trained_model_is_loaded_without_kernels(tmp_path):
    shutil.copytree(model_directory("tiny"), tmp_path / "policy")
    (tmp_path / "config.yaml").write_text("model: {path: tiny}\n")
    assert not rlzoo.load(tmp_path).model.use_kernels
