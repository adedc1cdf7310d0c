"""transformers replaces layers by kernels from the hub by default, but not those of a policy."""

from transformers import AutoModelForCausalLM

from rlzoo import GRPO
from rlzoo.models.loading import model_directory
from rlzoo.models.policy import load_policy


def test_a_policy_is_loaded_without_them():
    assert not load_policy("tiny").use_kernels


def test_a_loaded_model_trains_without_them():
    model = AutoModelForCausalLM.from_pretrained(model_directory("tiny"))
    assert model.use_kernels
    algo = GRPO(model)
    algo.configure_model()
    assert algo.policy is model
    assert not model.use_kernels
